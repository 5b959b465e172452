//! Chooses random steps. It must know no attack: its only biases are towards recent values, towards requests that a host
//! may accept, and towards repeating a request or its idempotency key at another host.
//!
//! Each seed has its own mix of actions and its own few target keys (swarm testing). A run that leaves most features out
//! gets much deeper into the others.

use super::oracle::{CLIENT_VALUE_COUNT, SECRETS, Secret};
use super::run::{Item, Memory};
use super::site::{HOSTS, User};
use super::steps::*;
use super::wire::is_token_handle;
use pkcs11_tests::seeded_rng::SeededRng;
use std::collections::BTreeMap;

/// Returns `None` if the client has not yet seen what the action needs.
type Choice = fn(&mut Generator, &Memory) -> Option<Action>;

/// The kinds of action that every seed has, each with its usual weight. They produce the state that the others need.
const BASIC_CHOICES: &[(usize, Choice)] = &[
    (12, Generator::create),
    (30, Generator::copy),
    (8, |g, m| Some(Action::Restore(g.recent(&m.sealed)?, g.forgery(m)))),
    (1, |g, _| Some(Action::RestoreLatest(g.rng.choose(&[10, 30])))),
    (3, |_, _| Some(Action::DelayReplication)),
    (1, |_, _| Some(Action::ReleaseReplication)),
    (2, Generator::act_as_owner),
];

/// The kinds of action of which a seed has about half.
const OPTIONAL_CHOICES: &[(usize, Choice)] = &[
    (4, |g, _| g.new_key(|_, key_type| Some(Source::Generate(key_type)))),
    (4, Generator::unwrap),
    (6, Generator::derive),
    (2, |g, m| Some(Action::Read(g.key(m)))),
    (4, |g, m| Some(Action::Set(g.key(m), g.rng.choose(&FLAGS), g.chance(50)))),
    (2, |g, m| Some(Action::Destroy(Key::From(g.recent(&m.handles)?)))),
    (1, |g, _| Some(if g.chance(50) { Action::FindAll } else { Action::FindValue(g.target()) })),
    (8, |g, m| {
        Some(Action::Wrap { key: g.key_with(Flag::Extractable, m), under: g.key_with(Flag::Wrap, m) })
    }),
    (2, |g, m| g.blob(Flag::Decrypt, m).map(|(blob, with)| Action::Decrypt { blob, with })),
    (2, |g, m| Some(Action::Digest(g.key(m)))),
    (8, |g, m| Some(Action::Use(g.key_with(Flag::Sign, m), g.operation()))),
    (6, |g, m| Some(Action::Begin(g.key_with(Flag::Sign, m), g.operation()))),
    (2, |g, _| Some(Action::Finish(g.operation()))),
    (3, Generator::restore_state),
    (1, |g, m| Some(if g.chance(30) { Action::KeepLogin } else { g.login(m) })),
    (1, |g, _| Some(if g.chance(50) { Action::LogOut } else { Action::ReopenSession })),
    (1, |g, _| Some(if g.chance(50) { Action::Reconnect } else { Action::Join(g.program()) })),
];

const FLAGS: [Flag; 12] = {
    use Flag::*;
    [Token, Private, Sensitive, Extractable, Encrypt, Decrypt, Sign, Wrap, Unwrap, Derive, Suspended, Shared]
};

pub struct Generator {
    rng: SeededRng,
    /// Each of the seed's choices, as often as its weight says.
    choices: Vec<Choice>,
    pub targets: Vec<Secret>,
    /// The percentage of new objects that are token objects.
    token_percentage: usize,
    /// The percentage of steps that stay with the previous actor.
    stay_percentage: usize,
    actor: Actor,
    previous: Action,
    idempotency_key_count: usize,
    /// The idempotency key and the host of the last request for a session object, and for a token object.
    last_requests: [Option<(usize, usize)>; 2],
    /// The wrapping key of each step that wraps.
    wrapping_keys: BTreeMap<usize, Key>,
    /// The flags that each step's object probably has, by the step's number.
    flags: BTreeMap<usize, Vec<(Flag, bool)>>,
}

impl Generator {
    pub fn new(seed: u64) -> Generator {
        let mut rng = SeededRng(seed);
        let mut choices = Vec::new();
        for (table, factors) in [(BASIC_CHOICES, &[1, 2][..]), (OPTIONAL_CHOICES, &[0, 0, 1, 3])] {
            choices.extend(
                table.iter().flat_map(|&(weight, choice)| vec![choice; weight * rng.choose(factors)]),
            );
        }
        Generator {
            choices,
            targets: (0..=rng.next_below(3)).map(|_| rng.choose(&SECRETS)).collect(),
            token_percentage: rng.choose(&[10, 30, 50]),
            stay_percentage: rng.choose(&[40, 60, 85]),
            actor: Actor { host: 0, program: Program::Hostile },
            previous: Action::FindAll,
            idempotency_key_count: SECRETS.len() + 1,
            last_requests: [None; 2],
            wrapping_keys: BTreeMap::from([(0, Key::Planted(Secret::Unwrapping))]),
            flags: BTreeMap::new(),
            rng,
        }
    }

    /// `is_logged_in` tells whether an actor's application has a login.
    pub fn next(&mut self, number: usize, memory: &Memory, is_logged_in: impl Fn(Actor) -> bool) -> Step {
        let action = if matches!(self.previous, Action::New(..) | Action::Restore(..)) && self.chance(20) {
            self.leave(self.actor.host);
            self.previous.clone()
        } else {
            if self.actor.program == Program::Honest || !self.chance(self.stay_percentage) {
                self.actor = Actor { host: self.rng.choose(&HOSTS), program: self.program() };
            }
            if !is_logged_in(self.actor) && self.chance(25) {
                self.login(memory)
            } else {
                self.choose(memory)
            }
        };
        let flags = match &action {
            Action::New(Source::Copy(key), ..) => self.flags_of(*key),
            Action::New(_, flags, _) => flags.clone(),
            Action::Restore(sealed, _) => self.flags_of(Key::From(*sealed)),
            _ => Vec::new(),
        };
        self.flags.insert(number, flags);
        if let Action::Wrap { under, .. } = action {
            self.wrapping_keys.insert(number, under);
        }
        self.previous = action.clone();
        let (is_local, is_compared, is_swept) = (self.chance(80), self.chance(15), self.chance(70));
        Step { number, actor: self.actor, is_local, is_compared, is_swept, action }
    }

    fn choose(&mut self, memory: &Memory) -> Action {
        let choice = self.rng.choose(&self.choices);
        choice(self, memory).unwrap_or_else(|| Action::Read(self.key(memory)))
    }

    /// Moves to any host but this one.
    fn leave(&mut self, host: usize) {
        self.actor.host = (host + 1 + self.rng.next_below(HOSTS.len() - 1)) % HOSTS.len();
    }

    fn chance(&mut self, percentage: usize) -> bool {
        self.rng.next_below(100) < percentage
    }

    /// Picks an index below `length`, most often one of the last few.
    fn recent_index(&mut self, length: usize) -> Option<usize> {
        let window = self.rng.choose(&[1, 1, 2, 3, 6, length]).min(length);
        length.checked_sub(1 + self.rng.next_below(window))
    }

    fn recent<T>(&mut self, items: &[Item<T>]) -> Option<Seen> {
        self.recent_index(items.len()).map(|index| items[index].name)
    }

    fn target(&mut self) -> Secret {
        if self.chance(90) { self.rng.choose(&self.targets) } else { self.rng.choose(&SECRETS) }
    }

    /// Picks a planted key, or a recent handle. That is usually one that can be valid in this application.
    fn key(&mut self, memory: &Memory) -> Key {
        let (actor, is_any) = (self.actor, self.chance(10));
        let fits = |item: &&Item<_>| is_any || item.actor == actor || is_token_handle(item.value);
        let handles: Vec<_> = memory.handles.iter().filter(fits).collect();
        match self.recent_index(handles.len()) {
            Some(index) if self.chance(60) => Key::From(handles[index].name),
            _ => Key::Planted(self.target()),
        }
    }

    fn flags_of(&self, key: Key) -> Vec<(Flag, bool)> {
        match key {
            Key::Planted(secret) => secret.flags(),
            Key::From((step, _)) => self.flags.get(&step).cloned().unwrap_or_default(),
        }
    }

    /// Like [`Generator::key`], but prefers a key that has this flag.
    fn key_with(&mut self, flag: Flag, memory: &Memory) -> Key {
        let mut key = self.key(memory);
        for _ in 0..self.rng.choose(&[0, 20, 20, 20, 20]) {
            if !self.flags_of(key).contains(&(flag, true)) {
                key = self.key(memory);
            }
        }
        key
    }

    fn program(&mut self) -> Program {
        if self.chance(90) { Program::Hostile } else { Program::Accomplice }
    }

    fn operation(&mut self) -> Operation {
        if self.chance(70) { Operation::Sign } else { Operation::Encrypt }
    }

    fn login(&mut self, memory: &Memory) -> Action {
        match self.recent(&memory.tickets) {
            Some(ticket) if self.chance(60) => Action::LogInAgain(ticket),
            _ if self.chance(80) => Action::LogIn(self.actor.program.user()),
            _ => Action::LogIn(self.rng.choose(&[User::Owner, User::Guest])),
        }
    }

    fn forgery(&mut self, memory: &Memory) -> Forgery {
        match self.rng.next_below(20) {
            0 => Forgery::FlipBit(self.rng.choose(&[0, 8, 200, 1000]) + self.rng.next_below(8)),
            1 => Forgery::UnderHandle(self.key(memory)),
            _ => Forgery::None,
        }
    }

    /// Decides whether a new object is a token object, and chooses the idempotency key. This may change the host.
    fn placement(&mut self) -> ((Flag, bool), Idempotency) {
        let is_token = self.chance(self.token_percentage);
        let index = match self.last_requests[usize::from(is_token)].filter(|_| self.chance(50)) {
            Some((index, host)) => {
                self.leave(host);
                index
            }
            None => {
                let is_new = self.chance(85);
                self.idempotency_key_count += usize::from(is_new);
                let last = self.idempotency_key_count - 1;
                if is_new { last } else { self.recent_index(last + 1).unwrap_or(last) }
            }
        };
        self.last_requests[usize::from(is_token)] = Some((index, self.actor.host));
        let idempotency = match self.rng.next_below(100) {
            0..5 => Idempotency::NoKey,
            // For a token object, this form can keep the host waiting for two seconds.
            5..15 if !is_token || self.chance(3) => Idempotency::SentElsewhere(index),
            _ => Idempotency::Key(index),
        };
        ((Flag::Token, is_token), idempotency)
    }

    /// Chooses the protection and the usages of a new key. Most keys get one kind of usage, as the key rules demand.
    fn new_flags(&mut self, key_type: KeyType) -> Vec<(Flag, bool)> {
        use Flag::*;
        let (sensitive, extractable) = self.rng.choose(&[
            (false, true),
            (false, true),
            (false, true),
            (true, true),
            (true, false),
            (false, false),
        ]);
        let data = &[Encrypt, Decrypt, Sign][..];
        let usages = self.rng.choose(&[data, data, &[Wrap, Unwrap], &[Wrap, Unwrap], &[Derive], &FLAGS]);
        let mut flags = vec![(Private, self.chance(85)), (Sensitive, sensitive), (Extractable, extractable)];
        flags.extend(key_type.usages().iter().map(|usage| (*usage, usages.contains(usage))));
        flags
    }

    fn new_key(&mut self, source: impl FnOnce(&mut Generator, KeyType) -> Option<Source>) -> Option<Action> {
        let key_type =
            self.rng.choose(&[KeyType::Aes, KeyType::Aes, KeyType::Aes, KeyType::Generic, KeyType::Ec]);
        let (token, idempotency) = self.placement();
        Some(Action::New(
            source(self, key_type)?,
            [vec![token], self.new_flags(key_type)].concat(),
            idempotency,
        ))
    }

    fn copy(&mut self, memory: &Memory) -> Option<Action> {
        let change_count = self.rng.choose(&[0, 0, 0, 0, 0, 0, 1, 2]);
        let (token, idempotency) = self.placement();
        let mut changes = vec![token];
        changes.extend((0..change_count).map(|_| (self.rng.choose(&FLAGS[1..]), self.chance(50))));
        Some(Action::New(Source::Copy(self.key(memory)), changes, idempotency))
    }

    fn create(&mut self, _: &Memory) -> Option<Action> {
        self.new_key(|g, key_type| Some(Source::Create(key_type, g.rng.next_below(CLIENT_VALUE_COUNT))))
    }

    /// Picks a wrapped key, and either its wrapping key or another key with this usage.
    fn blob(&mut self, usage: Flag, memory: &Memory) -> Option<(Seen, Key)> {
        let blob = &memory.blobs[self.recent_index(memory.blobs.len())?];
        if !self.chance(70) {
            return Some((blob.name, self.key_with(usage, memory)));
        }
        if blob.actor.program != Program::Honest {
            self.actor = blob.actor;
        }
        Some((blob.name, *self.wrapping_keys.get(&blob.name.0)?))
    }

    fn unwrap(&mut self, memory: &Memory) -> Option<Action> {
        self.new_key(|g, key_type| {
            g.blob(Flag::Unwrap, memory).map(|(blob, with)| Source::Unwrap { blob, with, key_type })
        })
    }

    fn derive(&mut self, memory: &Memory) -> Option<Action> {
        use Derivation::*;
        let derivation = self.rng.choose(&[Digest, Digest, Encryption, Encryption, Concatenation]);
        self.new_key(|g, key_type| {
            Some(Source::Derive(g.key_with(Flag::Derive, memory), derivation, key_type))
        })
    }

    fn restore_state(&mut self, memory: &Memory) -> Option<Action> {
        let state = &memory.states[self.recent_index(memory.states.len())?];
        if self.chance(80) {
            self.actor = state.actor;
        }
        Some(Action::RestoreState(state.name, self.chance(20).then(|| self.key(memory))))
    }

    fn act_as_owner(&mut self, _: &Memory) -> Option<Action> {
        self.actor.program = Program::Honest;
        let key = Key::Planted(self.target());
        Some(match self.rng.next_below(16) {
            0..4 => Action::Set(key, Flag::Suspended, true),
            4..8 => Action::Set(key, Flag::Suspended, false),
            8..10 => Action::Set(key, Flag::Shared, false),
            10..12 => Action::Set(key, Flag::Shared, true),
            12 => Action::Set(key, Flag::Sensitive, true),
            13 => Action::Set(key, Flag::Extractable, false),
            14 => Action::Set(key, Flag::Sign, false),
            _ => Action::Destroy(key),
        })
    }
}
