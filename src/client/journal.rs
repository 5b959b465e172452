//! The calls of a session's running operations. If the service ends, they are made again at the next one, and the program goes
//! on with its operation. Calls whose answer is known beforehand wait here, and go to the service together with the next one.

use crate::protocol::Reader;

/// So many bytes are kept. A longer operation cannot go on at another service.
const MOST: usize = 64 << 10;

/// The calls since the session had no operation.
#[derive(Clone, Default)]
pub struct Journal {
    /// The messages, one behind the other.
    messages: Vec<u8>,
    /// What the service answered to each. `None`: it has not got the call yet.
    answers: Vec<Option<u64>>,
    /// How many calls the present service has got, and where their messages end.
    sent: (usize, usize),
    /// Calls are missing.
    has_gaps: bool,
    /// One of the calls names a session object, which only one host has.
    pub needs_home: bool,
}

/// A number for what an answer says, to compare it with another one. Calls with long answers are not kept.
pub fn fingerprint(answer: &[u8]) -> u64 {
    if answer.len() > 2 * MOST {
        return 0;
    }
    let (words, rest) = answer.as_chunks::<8>();
    let words = words.iter().map(|word| u64::from_le_bytes(*word));
    let all = words.chain(rest.iter().map(|byte| u64::from(*byte)));
    all.fold(answer.len() as u64, |sum, word| {
        (sum ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(31)
    })
}

impl Journal {
    /// Adds a call that the service answered so. `None`: it waits.
    pub fn add(&mut self, message: &[u8], answer: Option<u64>) {
        if self.messages.len() + message.len() > MOST {
            self.lose();
        }
        if self.has_gaps {
            return;
        }
        self.messages.extend_from_slice(message);
        self.answers.push(answer);
        if answer.is_some() {
            self.sent = (self.answers.len(), self.messages.len());
        }
    }

    /// Whether a call with so many bytes of memory may wait.
    pub fn has_room(&self, memory: usize) -> bool {
        /// What a message has besides.
        const REST: usize = 256;
        !self.has_gaps && self.messages.len() + memory + REST <= MOST
    }

    /// From now on, the operations cannot go on at another service. All calls were sent.
    pub fn lose(&mut self) {
        *self = Journal { has_gaps: true, ..Journal::default() };
    }

    /// The present service ended. Returns whether the operations can go on at the next one.
    pub fn begin_again(&mut self) -> bool {
        self.sent = (0, 0);
        !self.has_gaps
    }

    /// The service has got all calls in another way.
    pub fn is_all_sent(&mut self) {
        self.sent = (self.answers.len(), self.messages.len());
    }

    /// The messages that the service has not got, and how many these are.
    pub fn unsent(&self) -> (&[u8], usize) {
        (&self.messages[self.sent.1..], self.answers.len() - self.sent.0)
    }

    /// Whether the first of them had an answer before, so that it may have results. Calls that waited have none.
    pub fn is_repeated(&self) -> bool {
        self.answers.get(self.sent.0).is_some_and(Option::is_some)
    }

    /// Takes the fingerprint of what the service answered to the first of them. Returns whether it is the one that the program had before: with another
    /// initialisation vector, for instance, the operation would be another one.
    pub fn take(&mut self, answer: u64) -> bool {
        let Some(before) = self.answers.get_mut(self.sent.0) else { return false };
        let is_same = *before.get_or_insert(answer) == answer;
        let length = Reader(&self.messages[self.sent.1..]).count().unwrap_or_default();
        self.sent = (self.sent.0 + 1, self.sent.1 + 4 + length);
        is_same
    }

    /// Whether the service has got any of the calls.
    pub fn is_known(&self) -> bool {
        self.sent.0 > 0 || self.has_gaps
    }
}
