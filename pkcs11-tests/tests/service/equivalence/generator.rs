//! Generates random test steps. Each action plans a few related steps; the plans are then interleaved, and occasionally
//! a step is made invalid. Choices depend only on the seed and on the model.

use super::model::{Model, Object};
use super::step::{Outcome, Purpose, Step, step};
use super::workloads::Workload;
use cryptoki_sys::CKF_FIND_OBJECTS;
use pkcs11_tests::seeded_rng::SeededRng;
use std::collections::{BTreeMap, VecDeque};

type Action = fn(&mut Generator, &Model, &str) -> Vec<Step>;

/// The generator's actions. Each row has the name by which `EQUIVALENCE_WITHOUT` disables the action, its weight in the
/// random choice, and the function that plans its steps.
const ACTIONS: [(&str, usize, Action); 20] = [
    ("open", 6, |generator, _, _| vec![generator.build_open_session_step()]),
    ("close", 6, Generator::plan_close_session),
    ("login", 5, Generator::plan_login_or_logout),
    ("info", 4, Generator::plan_info_queries),
    ("make", 12, Generator::create_object),
    ("copy", 9, Generator::plan_key_from_existing_key),
    ("change", 8, Generator::change),
    ("read", 6, Generator::plan_attribute_read),
    ("search", 8, Generator::plan_search),
    ("operation", 30, Generator::plan_operation),
    ("envelope", 4, Generator::plan_envelopes),
    ("interference", 8, Generator::plan_key_invalidation),
    ("dual", 3, Generator::plan_dual_operation),
    ("messages", 4, Generator::plan_message_operation),
    ("state", 5, Generator::plan_save_and_restore),
    ("cancel", 2, Generator::plan_session_cancel),
    ("stray", 3, Generator::plan_call_without_operation),
    ("restart", 3, Generator::plan_restart),
    ("fork", 2, Generator::plan_fork),
    ("finalize", 1, Generator::plan_finalize),
];

pub struct Generator {
    pub rng: SeededRng,
    /// The disabled features: action names from [`ACTIONS`], or `threads` or `mistakes`.
    disabled: Vec<String>,
    plans: Vec<VecDeque<Step>>,
    /// Steps that must run next, before any of the interleaved step lists in `plans` continues.
    urgent: VecDeque<Step>,
    /// The index in `plans` of the plan that supplied the most recent step.
    current: usize,
    name_counter: usize,
    steps_left_in_child: usize,
    /// The most recent workload (an operation with its mechanism, key and data) of each session, kept so that the
    /// generator can repeat it.
    pub last_workloads: BTreeMap<String, Workload>,
    /// Workloads whose outputs can be verified or decrypted.
    pub reversible: Vec<Workload>,
}

impl Generator {
    pub fn new(seed: u64, disabled: Vec<String>) -> Generator {
        Generator {
            rng: SeededRng(seed),
            disabled,
            plans: Vec::new(),
            urgent: VecDeque::new(),
            current: 0,
            name_counter: 0,
            steps_left_in_child: 0,
            last_workloads: BTreeMap::new(),
            reversible: Vec::new(),
        }
    }

    pub fn next_step(&mut self, model: &Model) -> Step {
        if let Some(step) = self.urgent.pop_front() {
            return step;
        }
        if model.parent.is_some() {
            if self.steps_left_in_child == 0 {
                return step!("exit");
            }
            self.steps_left_in_child -= 1;
        }
        // While an operation is active, sometimes insert a service restart or a fork, because most bugs only show then.
        if model.sessions.values().any(|session| !session.operations.is_empty()) {
            match self.rng.next_below(100) {
                0 if self.is_enabled("restart") => return self.plan_restart(model, "").remove(0),
                1 if self.is_enabled("fork") && model.parent.is_none() => {
                    return self.plan_fork(model, "").remove(0);
                }
                _ => {}
            }
        }
        let is_useful =
            |step: &Step| !step.has_argument("session") || model.sessions.contains_key(step.get("session"));
        self.plans.retain(|plan| plan.front().is_some_and(is_useful));
        let mut adds_plan = self.with_probability(50 / (1 + self.plans.len()));
        while adds_plan || self.plans.is_empty() {
            let plan = self.plan_random_action(model);
            self.plans.extend((!plan.is_empty()).then(|| plan.into()));
            adds_plan = false;
        }
        self.current = self.rng.next_below(self.plans.len());
        let step = self.plans[self.current].pop_front().expect("no plan is empty");
        let step = self.maybe_inject_mistake(step);
        self.maybe_add_threads(step)
    }

    /// Queues the follow-up steps with which a real application would usually react to this outcome, such as a login
    /// after `CKR_USER_NOT_LOGGED_IN`.
    pub fn react_to_outcome(&mut self, model: &Model, step: &Step, outcome: &Outcome) {
        let session = step.get("session");
        match (step.function(), outcome.code()) {
            ("fork", _) if self.with_probability(35) => self.queue_reinitialization(model),
            ("C_Finalize", _) => self.queue_reinitialization(model),
            (_, "CKR_USER_NOT_LOGGED_IN") if !step.purposes().is_empty() && self.with_probability(70) => {
                self.urgent.extend([step!("C_Login session={session} user=context"), step.clone()]);
            }
            (_, code) if step.begins_operation() && code != "CKR_OK" && self.with_probability(85) => {
                self.plans.get_mut(self.current).into_iter().for_each(VecDeque::clear);
            }
            _ => {}
        }
    }

    pub fn with_probability(&mut self, probability: usize) -> bool {
        self.rng.next_below(100) < probability
    }

    pub fn allocate_name(&mut self, prefix: char) -> String {
        self.name_counter += 1;
        format!("{prefix}{}", self.name_counter)
    }

    pub fn pick<T: Clone>(&mut self, items: impl IntoIterator<Item = T>) -> Option<T> {
        let items: Vec<T> = items.into_iter().collect();
        items.get(self.rng.next_below(items.len())).cloned()
    }

    /// Picks an object of one of these kinds, or of any kind if `kinds` is empty.
    pub fn object<'a>(&mut self, model: &'a Model, kinds: &[&str]) -> Option<(&'a String, &'a Object)> {
        let is_visible = |object: &Object| !object.is_private || model.login.as_deref() == Some("user");
        let takes_hidden = self.with_probability(10);
        self.pick(model.objects.iter().filter(|(_, object)| {
            (kinds.is_empty() || kinds.contains(&&*object.kind)) && (takes_hidden || is_visible(object))
        }))
    }

    /// Returns whether any queued step continues this kind of operation in this session.
    pub fn is_planned(&self, session: &str, purpose: Purpose) -> bool {
        self.plans
            .iter()
            .flatten()
            .any(|step| step.get("session") == session && step.purposes().contains(&purpose))
    }

    pub fn is_enabled(&self, name: &str) -> bool {
        !self.disabled.iter().any(|disabled| disabled == name)
    }

    fn plan_random_action(&mut self, model: &Model) -> Vec<Step> {
        let Some(session) = self.pick(model.sessions.keys()) else {
            return vec![self.build_open_session_step()];
        };
        if model.login.as_deref() != Some("user") && self.with_probability(40) {
            return self.plan_login_or_logout(model, session);
        }
        if model.objects.len() < 4 && self.with_probability(50) {
            return self.create_object(model, session);
        }
        let enabled = ACTIONS.iter().filter(|(name, ..)| self.is_enabled(name));
        let weighted: Vec<_> = enabled.flat_map(|(_, weight, action)| vec![*action; *weight]).collect();
        self.rng.choose(&weighted)(self, model, session)
    }

    /// Occasionally corrupts a step's arguments, or precedes it with a length query or a call with a short buffer.
    fn maybe_inject_mistake(&mut self, step: Step) -> Step {
        if !self.is_enabled("mistakes") {
            return step;
        }
        let has_buffer = step.get("as").starts_with('v') || step.function() == "C_GetAttributeValue";
        let earlier = 1 + self.rng.next_below(self.name_counter);
        match self.rng.next_below(100) {
            0..12 if has_buffer => {
                self.plans[self.current].push_front(step.clone());
                step.with("buffer", self.rng.choose(&["query", "query", "short"]))
            }
            12 if has_buffer => step.with("buffer", "null"),
            13 if step.has_argument("session") => step.with("session", format!("s{earlier}")),
            14 | 15 if step.has_argument("key") => step.with("key", format!("k{earlier}")),
            16 if step.has_argument("data") => step.with("data", "null"),
            17..20 if step.has_argument("mechanism") => {
                step.with("mechanism", self.rng.choose(&["null", "null", "hmac", "cbc", "cbc-short-iv"]))
            }
            20 if step.has_argument("label") => step.with("template", "null"),
            _ => step,
        }
    }

    fn maybe_add_threads(&mut self, step: Step) -> Step {
        let is_restart = matches!(step.function(), "restart" | "stop");
        match self.rng.next_below(100) {
            _ if !self.is_enabled("threads") || step.function() == "fork" => step,
            0..30 if is_restart => step.with("requests", 4),
            0..6 => step.with("requests", 1 + self.rng.next_below(2)),
            6..12 => step.with("thread", 1),
            _ => step,
        }
    }

    fn build_open_session_step(&mut self) -> Step {
        let mode = match self.rng.next_below(100) {
            0..20 => " mode=read-only",
            20..23 => " mode=parallel",
            _ => "",
        };
        step!("C_OpenSession as={}{mode}", self.allocate_name('s'))
    }

    fn plan_close_session(&mut self, model: &Model, session: &str) -> Vec<Step> {
        match self.rng.next_below(100) {
            0..8 => vec![step!("C_CloseAllSessions")],
            8..80 if model.sessions.len() == 1 => {
                vec![self.build_open_session_step(), step!("C_CloseSession session={session}")]
            }
            _ => vec![step!("C_CloseSession session={session}")],
        }
    }

    fn plan_login_or_logout(&mut self, model: &Model, session: &str) -> Vec<Step> {
        if model.login.is_some() && self.with_probability(65) {
            return vec![step!("C_Logout session={session}")];
        }
        vec![match self.rng.next_below(100) {
            0..10 => step!("C_Login session={session} user=so"),
            10..18 => step!("C_Login session={session} user=user pin=wrong"),
            18..22 => step!("C_Login session={session} user=context"),
            22..25 => step!("C_Logout session={session}"),
            _ => step!("C_Login session={session} user=user"),
        }]
    }

    fn plan_info_queries(&mut self, _: &Model, session: &str) -> Vec<Step> {
        vec![step!("C_GetSessionInfo session={session}"), step!("C_GetTokenInfo")]
    }

    /// Returns the step arguments for a new object, as text. The label is `a` or `b`, so that objects often share a
    /// label.
    fn new_object_arguments(&mut self, model: &Model, session: &str, prefix: char) -> String {
        let is_user = model.login.as_deref() == Some("user");
        let can_write =
            model.login.is_some() && !model.sessions[session].is_read_only && model.parent.is_none();
        let token = u8::from(self.with_probability(if can_write { 40 } else { 4 }));
        let private = u8::from(self.with_probability(if is_user { 50 } else { 4 }));
        let label = self.rng.choose(&["a", "b"]);
        format!(
            "session={session} as={} token={token} private={private} label={label}",
            self.allocate_name(prefix)
        )
    }

    fn create_object(&mut self, model: &Model, session: &str) -> Vec<Step> {
        let kind = self.rng.choose(&["aes", "aes", "hmac", "hmac", "ec", "ec", "generated", "data"]);
        self.create_object_of_kind(model, session, kind)
    }

    /// Returns the steps that create an object of this kind. Randomly generated secret keys get the name prefix `g`
    /// instead of `k`. Their values differ between slots, so they must not be picked when a step's key is replaced at
    /// random.
    pub fn create_object_of_kind(&mut self, model: &Model, session: &str, kind: &str) -> Vec<Step> {
        let new = self.new_object_arguments(model, session, if kind == "generated" { 'g' } else { 'k' });
        let made = match kind {
            "ec" if self.with_probability(40) => {
                step!("C_GenerateKeyPair {new} always-authenticate=1").with("private", 1)
            }
            "ec" => step!("C_GenerateKeyPair {new}"),
            "generated" => step!("C_GenerateKey {new}"),
            "aes" | "hmac" if self.with_probability(60) => {
                step!("C_CreateObject {new} sensitive=0 extractable=1")
            }
            _ => step!("C_CreateObject {new}"),
        };
        vec![made.with("kind", kind)]
    }

    fn plan_key_from_existing_key(&mut self, model: &Model, session: &str) -> Vec<Step> {
        let source = self.rng.choose(&["base", "wrapping", "any", "any"]);
        let kinds = if source == "any" { vec!["aes", "hmac", "ec", "generated"] } else { vec![source] };
        let Some((key, object)) = self.object(model, &kinds) else {
            return self.create_object_of_kind(model, session, kinds[0]);
        };
        let new =
            self.new_object_arguments(model, session, if object.kind == "generated" { 'g' } else { 'k' });
        let kind = self.rng.choose(&["aes", "hmac"]);
        match source {
            "base" => vec![step!("C_DeriveKey {new} key={key} kind={kind}")],
            "wrapping" => {
                let (inner, wrapped) = (self.allocate_name('k'), self.allocate_name('v'));
                vec![
                    step!("C_CreateObject session={session} as={inner} private=0 extractable=1 kind={kind}"),
                    step!("C_WrapKey session={session} wrapping={key} key={inner} as={wrapped}"),
                    step!("C_UnwrapKey {new} key={key} data=@{wrapped} kind={kind}"),
                ]
            }
            _ if self.with_probability(80) => vec![step!("C_CopyObject {new} key={key}").without("private")],
            _ => vec![step!("C_CopyObject {new} key={key}").with("private", 1)],
        }
    }

    fn change(&mut self, model: &Model, session: &str) -> Vec<Step> {
        let Some((key, _)) = self.object(model, &[]) else { return Vec::new() };
        let changes = [
            "label=a",
            "label=b",
            "label=c",
            "sign=0",
            "sign=1",
            "encrypt=0",
            "sensitive=1",
            "extractable=0",
        ];
        let change = match self.with_probability(40) {
            true => step!("C_DestroyObject session={session} key={key}"),
            false => step!("C_SetAttributeValue session={session} key={key} {}", self.rng.choose(&changes)),
        };
        vec![change, step!("C_GetAttributeValue session={session} key={key}")]
    }

    fn plan_attribute_read(&mut self, model: &Model, session: &str) -> Vec<Step> {
        let Some((key, _)) = self.object(model, &[]) else { return Vec::new() };
        vec![match self.rng.choose(&["value", "history", "all", "common", "size", "found"]) {
            "size" => step!("C_GetObjectSize session={session} key={key}"),
            "found" => {
                step!("C_GetAttributeValue session={session} key=x{} set=history", self.rng.next_below(3))
            }
            set => step!("C_GetAttributeValue session={session} key={key} set={set}"),
        }]
    }

    fn plan_search(&mut self, _: &Model, session: &str) -> Vec<Step> {
        let filter = self.rng.choose(&["", "", " label=a", " label=b", " token=1", " token=0", " sign=1"]);
        if self.with_probability(50) {
            return vec![step!("search session={session}{filter}")];
        }
        let mut plan = vec![step!("C_FindObjectsInit session={session}{filter}")];
        for _ in 0..1 + self.rng.next_below(3) {
            plan.push(step!("C_FindObjects session={session} count={}", self.rng.choose(&[0, 1, 2, 3, 50])));
        }
        plan.extend(self.with_probability(85).then(|| step!("C_FindObjectsFinal session={session}")));
        plan
    }

    fn plan_session_cancel(&mut self, model: &Model, session: &str) -> Vec<Step> {
        let running =
            self.pick(model.sessions[session].operations.keys()).map_or(0, |purpose| purpose.flag());
        let other = self.rng.choose(&Purpose::ALL).flag();
        let flags = self.rng.choose(&[running, running, running | other, other, CKF_FIND_OBJECTS]);
        vec![step!("C_SessionCancel session={session} flags={flags}")]
    }

    fn plan_restart(&mut self, _: &Model, _: &str) -> Vec<Step> {
        let (signal, host) = (self.rng.choose(&["KILL", "TERM"]), self.rng.next_below(2));
        vec![match self.rng.next_below(10) {
            0..4 => step!("restart host=both signal={signal}"),
            4..6 => step!("restart host={host} signal={signal}"),
            6..9 => step!("stop host={host} signal={signal}"),
            _ => step!("start"),
        }]
    }

    fn plan_fork(&mut self, _: &Model, _: &str) -> Vec<Step> {
        self.steps_left_in_child = 4 + self.rng.next_below(16);
        vec![step!("fork")]
    }

    fn plan_finalize(&mut self, _: &Model, _: &str) -> Vec<Step> {
        vec![step!("C_Finalize")]
    }

    /// Queues steps that initialise the module again, log in, and look up the handles of the token keys.
    fn queue_reinitialization(&mut self, model: &Model) {
        let session = self.allocate_name('s');
        let start = [step!("C_Initialize"), step!("C_OpenSession as={session}")];
        self.urgent.extend(start.into_iter().chain([step!("C_Login session={session} user=user")]));
        let keys = model.objects.iter().filter(|(_, object)| object.session.is_none());
        self.urgent.extend(keys.map(|(name, _)| step!("lookup session={session} as={name}")));
    }
}
