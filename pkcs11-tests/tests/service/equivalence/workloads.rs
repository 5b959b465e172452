//! Generates the step sequences for cryptographic operations in the equivalence test: digests, signatures, encryption
//! and their variants.

use super::generator::Generator;
use super::model::{Model, Object};
use super::step::{Purpose, Step, step};

/// A description of one cryptographic operation, from its Init call to its result.
#[derive(Clone)]
pub struct Workload {
    purpose: Purpose,
    mechanism: &'static str,
    /// The step arguments for the parameter of AES-GCM. Other mechanisms ignore them.
    parameter: String,
    key: String,
    /// The value of the step argument `data` for each part of the input: a length, or `@name` for an earlier output.
    parts: Vec<String>,
    /// The name under which the output is stored. For a verification, this is the name of the signature to verify.
    output: String,
}

impl Workload {
    fn init(&self, session: &str) -> Step {
        let Workload { purpose, mechanism, key, .. } = self;
        let init = step!("C_{purpose:?}Init session={session} mechanism={mechanism}{}", self.parameter);
        if key.is_empty() { init } else { init.with("key", key) }
    }

    fn updates(&self, session: &str) -> Vec<Step> {
        let is_cipher = matches!(self.purpose, Purpose::Encrypt | Purpose::Decrypt);
        let update = |part| step!("C_{:?}Update session={session} data={part}", self.purpose);
        let updates = self.parts.iter().map(update);
        updates.map(|update| if is_cipher { update.with("as", &self.output) } else { update }).collect()
    }

    /// Builds the step that finishes the operation. For a signature, this is `C_SignFinal` if `suffix` is `Final`, and
    /// `C_Sign` if it is empty.
    fn build_final_step(&self, session: &str, suffix: &str) -> Step {
        let result = if self.purpose == Purpose::Verify { "signature=@" } else { "as=" };
        step!("C_{:?}{suffix} session={session} {result}{}", self.purpose, self.output)
    }

    fn build_multipart_steps(&self, session: &str) -> Vec<Step> {
        [vec![self.init(session)], self.updates(session), vec![self.build_final_step(session, "Final")]]
            .concat()
    }
}

impl Generator {
    /// Returns the steps of a random cryptographic operation. It often repeats the session's previous Init call,
    /// because the client library answers a repeated Init call without contacting the service.
    pub fn plan_operation(&mut self, model: &Model, session: &str) -> Vec<Step> {
        if let Some((key, _)) = self.object(model, &["generated"]).filter(|_| self.with_probability(15)) {
            return vec![step!("probe session={session} key={key}"); 2];
        }
        let is_usable =
            |workload: &Workload| workload.key.is_empty() || model.objects.contains_key(&workload.key);
        let last = self.last_workloads.get(session).cloned();
        let chosen = match self.rng.next_below(100) {
            0..35 if last.as_ref().is_some_and(is_usable) => last,
            35..38 if last.is_some() => last,
            38..65 if self.reversible.iter().any(is_usable) => self.choose_inverse_workload(is_usable),
            _ => {
                let purpose = self.rng.choose(&[Purpose::Sign, Purpose::Encrypt, Purpose::Digest]);
                self.choose_workload(model, purpose)
            }
        };
        let Some(mut workload) =
            chosen.filter(|it| !self.is_planned(session, it.purpose) || self.with_probability(10))
        else {
            return Vec::new();
        };
        let mut plan = Vec::new();
        for _ in 0..self.rng.choose(&[1, 1, 2]) {
            if workload.purpose != Purpose::Verify {
                workload.output = self.allocate_name('v');
            }
            if (workload.purpose, workload.mechanism) == (Purpose::Encrypt, "gcm") {
                workload.parameter = self.choose_gcm_parameter();
            }
            plan.extend(self.plan_workload_steps(&workload, model, session));
        }
        if matches!(workload.purpose, Purpose::Sign | Purpose::Encrypt) {
            self.reversible.push(workload.clone());
        }
        self.last_workloads.insert(session.to_owned(), workload);
        plan
    }

    /// Returns steps that run an operation twice, and make its key unusable before or during the second run. This
    /// catches a client library that answers from its cache although the key has changed.
    pub fn plan_key_invalidation(&mut self, model: &Model, session: &str) -> Vec<Step> {
        let purpose = self.rng.choose(&[Purpose::Sign, Purpose::Sign, Purpose::Encrypt]);
        let Some(workload) =
            self.choose_workload(model, purpose).filter(|_| !self.is_planned(session, purpose))
        else {
            return Vec::new();
        };
        let (key, owner) = (&workload.key, model.objects[&workload.key].session.as_deref());
        let other = self.pick(model.sessions.keys()).map_or(session, String::as_str);
        let set = |usage| step!("C_SetAttributeValue session={other} key={key} sign={usage} encrypt={usage}");
        let set = |usage| set(usage).without(if purpose == Purpose::Sign { "encrypt" } else { "sign" });
        let mut events = match (self.rng.next_below(5), owner) {
            (0, _) => vec![step!("C_DestroyObject session={other} key={key}")],
            (1, _) => vec![step!("C_Logout session={other}"), step!("C_Login session={other} user=user")],
            (2 | 3, Some(owner)) if owner != session && self.is_enabled("close") => {
                vec![step!("C_CloseSession session={owner}")]
            }
            _ => vec![set(0), set(1)],
        };
        if self.is_enabled("restart") && self.with_probability(15) {
            events.insert(self.rng.next_below(events.len() + 1), step!("restart host=both signal=KILL"));
        }
        let mut second = workload.build_multipart_steps(session);
        let mut position = 0;
        for event in events {
            position += self.rng.next_below(second.len() - position);
            second.insert(position, event);
            position += 1;
        }
        [self.plan_workload_steps(&workload, model, session), second].concat()
    }

    fn plan_workload_steps(&mut self, workload: &Workload, model: &Model, session: &str) -> Vec<Step> {
        let mut steps = match &workload.parts[..] {
            [part] if self.with_probability(75) => {
                vec![workload.init(session), workload.build_final_step(session, "").with("data", part)]
            }
            _ => workload.build_multipart_steps(session),
        };
        if workload.purpose == Purpose::Digest
            && let Some((key, _)) = self.object(model, &["aes", "hmac"]).filter(|_| self.with_probability(35))
        {
            steps = workload.build_multipart_steps(session);
            steps.insert(1, step!("C_DigestKey session={session} key={key}"));
        }
        if workload.purpose != Purpose::Verify && self.with_probability(35) {
            // The query of a single-part call is sometimes made after an update call, where it is an error.
            let single_part = workload.build_final_step(session, "").with("data", self.choose_part_length());
            let call = if self.with_probability(15) { &single_part } else { &steps[steps.len() - 1] };
            steps.insert(steps.len() - 1, call.with("buffer", "query"));
        }
        self.add_context_login(&mut steps, model, session);
        steps
    }

    /// Returns the step arguments for a new IV and additional data. A few have an unusual or invalid length.
    pub fn choose_gcm_parameter(&mut self) -> String {
        let unusual = [" tag-bits=96", " tag-bits=8", " iv-length=16", " iv-length=0"];
        let unusual = if self.with_probability(15) { self.rng.choose(&unusual) } else { "" };
        format!(" iv={} aad={}{unusual}", 1 + self.rng.next_below(255), self.rng.choose(&[0, 7, 20]))
    }

    /// For a key with `CKA_ALWAYS_AUTHENTICATE`, usually inserts a context-specific login into `steps`, either right
    /// after the Init call or at a random position. Otherwise the token is left to demand it.
    fn add_context_login(&mut self, steps: &mut Vec<Step>, model: &Model, session: &str) {
        if model.objects.get(steps[0].get("key")).is_some_and(|key| key.always_authenticate)
            && self.with_probability(60)
        {
            let position = if self.with_probability(70) { 1 } else { self.rng.next_below(steps.len() + 1) };
            let pin = if self.with_probability(10) { " pin=wrong" } else { "" };
            steps.insert(position, step!("C_Login session={session} user=context{pin}"));
        }
    }

    pub fn choose_part_length(&mut self) -> String {
        if self.with_probability(4) { 70_000 } else { self.rng.choose(&[0, 5, 16, 16, 33, 100, 1000]) }
            .to_string()
    }

    /// Chooses a random digest, signature or encryption workload.
    fn choose_workload(&mut self, model: &Model, purpose: Purpose) -> Option<Workload> {
        let (key, mechanism) = match purpose {
            Purpose::Digest => (String::new(), "sha256"),
            Purpose::Encrypt => {
                let mechanism = self.rng.choose(&["cbc", "cbc", "cbc-other-iv", "ctr", "gcm", "gcm", "gcm"]);
                (self.object(model, &["aes"])?.0.clone(), mechanism)
            }
            _ => match self.pick_signing_key(model)? {
                (key, object) if object.kind == "aes" => (key.clone(), "cmac"),
                (key, object) if object.kind == "hmac" => (key.clone(), "hmac"),
                (key, _) => (key.clone(), "ecdsa"),
            },
        };
        let parts = (0..self.rng.choose(&[1, 1, 2, 3])).map(|_| self.choose_part_length()).collect();
        Some(Workload {
            purpose,
            mechanism,
            parameter: String::new(),
            key,
            parts,
            output: self.allocate_name('v'),
        })
    }

    /// Picks a signing key. Keys with `CKA_ALWAYS_AUTHENTICATE` are preferred, because their operations have the most
    /// states.
    fn pick_signing_key<'a>(&mut self, model: &'a Model) -> Option<(&'a String, &'a Object)> {
        let preferred = self.pick(model.objects.iter().filter(|(_, key)| key.always_authenticate));
        preferred.filter(|_| self.with_probability(30)).or_else(|| self.object(model, &["aes", "hmac", "ec"]))
    }

    /// Chooses a workload that verifies a recent signature or decrypts a recent ciphertext.
    fn choose_inverse_workload(&mut self, is_usable: impl Fn(&Workload) -> bool) -> Option<Workload> {
        let recent: Vec<_> =
            self.reversible.iter().rev().filter(|done| is_usable(done)).take(4).cloned().collect();
        let done = self.pick(recent)?;
        Some(self.build_inverse_workload(done))
    }

    fn build_inverse_workload(&mut self, done: Workload) -> Workload {
        if done.purpose == Purpose::Sign {
            let key = if done.mechanism == "ecdsa" { format!("{}.public", done.key) } else { done.key };
            return Workload { purpose: Purpose::Verify, key, ..done };
        }
        let halves: &[_] = if self.with_probability(50) { &[""] } else { &[" half=1", " half=2"] };
        let parts = halves.iter().map(|half| format!("@{}{half}", done.output)).collect();
        Workload { purpose: Purpose::Decrypt, parts, output: self.allocate_name('v'), ..done }
    }

    /// Plans a dual-function operation: encrypt while digesting or signing, and then decrypt while digesting or
    /// verifying.
    pub fn plan_dual_operation(&mut self, model: &Model, session: &str) -> Vec<Step> {
        let purpose = self.rng.choose(&[Purpose::Digest, Purpose::Sign]);
        let Some((mut other, mut cipher)) =
            self.choose_workload(model, purpose).zip(self.choose_workload(model, Purpose::Encrypt))
        else {
            return Vec::new();
        };
        let mut plan = Vec::new();
        let reverse =
            if purpose == Purpose::Sign { "C_DecryptVerifyUpdate" } else { "C_DecryptDigestUpdate" };
        cipher.mechanism = self.rng.choose(&["ctr", "ctr", "cbc"]);
        for function in [&format!("C_{purpose:?}EncryptUpdate"), reverse] {
            plan.extend([other.init(session), cipher.init(session)]);
            let update = |part| step!("{function} session={session} data={part} as={}", cipher.output);
            plan.extend(cipher.parts.iter().map(update));
            plan.extend([
                cipher.build_final_step(session, "Final"),
                other.build_final_step(session, "Final"),
            ]);
            cipher = self.build_inverse_workload(cipher);
            if purpose == Purpose::Sign {
                other = self.build_inverse_workload(other);
            }
        }
        plan
    }

    /// Returns steps for the message-based API. They sign or encrypt one message whole and another in parts, and then
    /// verify or decrypt the results.
    pub fn plan_message_operation(&mut self, model: &Model, session: &str) -> Vec<Step> {
        let purpose = self.rng.choose(&[Purpose::Sign, Purpose::Encrypt]);
        let Some(workload) = self.choose_workload(model, purpose) else { return Vec::new() };
        let mechanism = if purpose == Purpose::Sign { workload.mechanism } else { "gcm-messages" };
        let (key, first, second, data) = (
            workload.key.clone(),
            workload.output.clone(),
            self.allocate_name('v'),
            self.choose_part_length(),
        );
        let mut plan = vec![
            step!("C_Message{purpose:?}Init mechanism={mechanism} key={key}"),
            step!("C_{purpose:?}Message iv=1 data={data} as={first}"),
            step!("C_{purpose:?}MessageBegin iv=2"),
            step!("C_{purpose:?}MessageNext iv=2 data={} as={second}", self.choose_part_length()),
            step!("C_{purpose:?}MessageNext iv=2 data=16 last=1 as={second}"),
            step!("C_Message{purpose:?}Final"),
        ];
        self.add_context_login(&mut plan, model, session);
        let Workload { purpose: reverse, key, output, .. } = self.build_inverse_workload(workload);
        plan.push(step!("C_Message{reverse:?}Init mechanism={mechanism} key={key}"));
        if purpose == Purpose::Sign {
            plan.push(step!("C_VerifyMessage data={data} signature=@{first}"));
        } else {
            plan.extend([
                step!("C_DecryptMessage iv=1 data=@{first} tag=@{first}.tag as={output}"),
                step!("C_DecryptMessageBegin iv=2 tag=@{second}.tag"),
                step!("C_DecryptMessageNext iv=2 data=@{second} tag=@{second}.tag last=1 as={output}"),
            ]);
        }
        plan.push(step!("C_Message{reverse:?}Final"));
        plan.iter().map(|step| step.with("session", session)).collect()
    }

    /// Returns steps that save an operation's state halfway, finish the operation, restore the state and finish it
    /// again. Sometimes they restore a state saved earlier instead.
    pub fn plan_save_and_restore(&mut self, model: &Model, session: &str) -> Vec<Step> {
        if let Some(state) = self.pick(&model.saved_states).filter(|_| self.with_probability(40)) {
            let mut plan = vec![step!("C_SetOperationState session={session} data=@{}", state.name)];
            for (purpose, operation) in &state.operations {
                if let Some(key) = operation.keys.first().filter(|_| *purpose != Purpose::Digest) {
                    plan[0] = plan[0].with("key", key);
                }
                if matches!(purpose, Purpose::Digest | Purpose::Sign) {
                    plan.push(step!("C_{purpose:?}Final session={session} as={}", self.allocate_name('v')));
                }
            }
            return plan;
        }
        let purpose = self.rng.choose(&[Purpose::Digest, Purpose::Sign]);
        let Some(workload) = self.choose_workload(model, purpose) else { return Vec::new() };
        let (state, other) =
            (self.allocate_name('v'), self.pick(model.sessions.keys()).map_or(session, String::as_str));
        let mut plan = workload.build_multipart_steps(session);
        plan.insert(2, step!("C_GetOperationState session={session} as={state}"));
        plan.push(step!("C_SetOperationState session={other} data=@{state} key={}", workload.key));
        plan.extend(workload.build_multipart_steps(other).into_iter().skip(1));
        plan
    }

    /// Plans a call for an operation that is probably not active.
    pub fn plan_call_without_operation(&mut self, _: &Model, session: &str) -> Vec<Step> {
        let call = self.rng.choose(&[
            "C_SignUpdate data=5",
            "C_DigestUpdate data=5",
            "C_VerifyUpdate data=5",
            "C_EncryptUpdate data=16",
            "C_SignEncryptUpdate data=16",
            "C_Sign data=5",
            "C_SignFinal",
            "C_DigestFinal",
            "C_DecryptFinal",
            "C_VerifyFinal signature=32",
            "C_SignMessage data=5",
            "C_MessageEncryptFinal",
            "C_SignInit mechanism=null",
            "C_DigestInit mechanism=sha256",
            "C_GetOperationState",
            "C_SetOperationState data=100",
            "C_FindObjects count=2",
            "C_FindObjectsFinal",
            "C_Login user=context",
        ]);
        vec![step!("{call} session={session} as={}", self.allocate_name('v'))]
    }
}
