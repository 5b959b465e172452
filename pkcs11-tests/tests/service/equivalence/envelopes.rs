//! Generates envelope encryption: unwrap a data key, use it, destroy it. From the second data key on, the client library
//! answers the Init call and C_DestroyObject without contacting the service.

use super::generator::Generator;
use super::model::Model;
use super::step::{Step, step};

impl Generator {
    /// Returns the steps of several envelopes with one wrapped key. The names of data keys start with `d`.
    pub fn plan_envelopes(&mut self, model: &Model, session: &str) -> Vec<Step> {
        let [unwrapping, inner, wrapped] = ['k', 'k', 'v'].map(|prefix| self.allocate_name(prefix));
        let private = u8::from(model.login.as_deref() == Some("user") && self.with_probability(60));
        let mut plan = vec![
            step!("C_CreateObject session={session} as={unwrapping} private=0 kind=wrapping"),
            step!("C_CreateObject session={session} as={inner} private=0 extractable=1 kind=aes"),
            step!("C_WrapKey session={session} wrapping={unwrapping} key={inner} as={wrapped}"),
        ];
        for _ in 0..2 + self.rng.next_below(3) {
            let (key, has_own_session) = (self.allocate_name('d'), self.with_probability(30));
            let own = if has_own_session { self.allocate_name('s') } else { session.to_owned() };
            let unwrap = step!(
                "C_UnwrapKey session={own} as={key} key={unwrapping} data=@{wrapped} private={private} label=a kind=aes"
            );
            plan.extend(has_own_session.then(|| step!("C_OpenSession as={own}")));
            plan.push(match self.rng.next_below(20) {
                0 => unwrap.with("destroyable", 0),
                1 => unwrap.with("kind", "hmac"),
                _ => unwrap,
            });
            plan.extend(self.plan_use_and_destruction(&own, &key));
            plan.extend(has_own_session.then(|| step!("C_CloseSession session={own}")));
            plan.extend(self.plan_look_for_destroyed_key(session, &key));
        }
        plan
    }

    fn plan_use_and_destruction(&mut self, session: &str, key: &str) -> Vec<Step> {
        let (sealed, parameter) = (self.allocate_name('v'), self.choose_gcm_parameter());
        let mut calls = vec![step!("C_Encrypt data={} as={sealed}", self.choose_part_length())];
        if self.with_probability(35) {
            calls.push(step!("C_Decrypt data=@{sealed} as={}", self.allocate_name('v')));
        }
        let mut steps = Vec::new();
        for call in calls {
            steps.push(step!("{}Init mechanism=gcm key={key}{parameter}", call.function()));
            steps.extend(self.with_probability(40).then(|| call.with("buffer", "query")));
            steps.push(call);
        }
        if self.with_probability(8) {
            let change = self.rng.choose(&["encrypt=0", "destroyable=0"]);
            steps.insert(
                self.rng.next_below(steps.len() + 1),
                step!("C_SetAttributeValue key={key} {change}"),
            );
        }
        let position = if self.with_probability(12) { self.rng.next_below(steps.len()) } else { steps.len() };
        steps.insert(position, step!("C_DestroyObject key={key}"));
        steps.iter().map(|step| step.with("session", session)).collect()
    }

    /// Returns steps that would notice a key that still exists, or that a restart has brought back.
    fn plan_look_for_destroyed_key(&mut self, session: &str, key: &str) -> Vec<Step> {
        let restarts = self.is_enabled("restart") && self.with_probability(4);
        let look = match self.rng.next_below(8) {
            0 => Some(step!("search session={session} label=a")),
            1 => Some(step!("C_GetAttributeValue session={session} key={key}")),
            2 => Some(step!("C_EncryptInit session={session} mechanism=gcm key={key} iv=1")),
            3 => Some(step!("C_DestroyObject session={session} key={key}")),
            _ => None,
        };
        restarts.then(|| step!("restart host=both signal=KILL")).into_iter().chain(look).collect()
    }
}
