//! Looks for damage in the background, so that it is found while the other copies are still good.

use rustix::time::{ClockId, clock_gettime};
use std::time::{Duration, Instant};
use strongroom_base::error::Error;
use strongroom_token::Token;

const CHECK_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);
/// How often the thread looks whether another process has met damage.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The processor time that a check may use without pausing. It is enough for a token of 10,000 keys.
const UNPACED_TIME: Duration = Duration::from_millis(250);
/// After that, a check pauses this many times as long as it has worked, and so uses 0.4% of a core.
const PAUSE_FACTOR: u32 = 250;

/// Checks the token's file as soon as it is open, and then once a day, until the process ends.
pub(crate) fn check_in_background(token: &'static Token) {
    let thread = std::thread::Builder::new().name("damage-check".into()).spawn(|| run(token));
    if let Err(error) = thread {
        log::warn!("{} is not checked for damage: {error}", token.path().display());
    }
}

fn run(token: &Token) {
    let (mut last_check, mut examined) = (None::<Instant>, token.known_damage());
    loop {
        if token.is_file_open() {
            if last_check.is_none_or(|began| began.elapsed() >= CHECK_INTERVAL) {
                last_check = Some(Instant::now());
                let mut pacer = Pacer { paid_until: thread_time() + UNPACED_TIME };
                let pause = &mut || std::thread::sleep(pacer.next_pause(thread_time()));
                if let Ok(found) = token.check_for_damage(pause).inspect_err(Error::log) {
                    found.records.iter().for_each(|one| log::warn!("record {} is damaged", one.header.id));
                    found.faults.iter().for_each(|fault| log::warn!("the token file is damaged: {fault}"));
                }
            } else if token.known_damage() != examined {
                let _ = token.recheck_known_damage().inspect_err(Error::log);
            }
            examined = token.known_damage();
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

struct Pacer {
    /// The thread's processor time up to which no pause is owed.
    paid_until: Duration,
}

impl Pacer {
    fn next_pause(&mut self, thread_time: Duration) -> Duration {
        let unpaid = thread_time.saturating_sub(self.paid_until);
        self.paid_until += unpaid;
        unpaid * PAUSE_FACTOR
    }
}

fn thread_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_check_uses_less_than_half_a_percent_of_a_core() {
        let (mut pacer, step) = (Pacer { paid_until: UNPACED_TIME }, Duration::from_millis(10));
        let pauses: Vec<_> = (1..=1_000).map(|count| pacer.next_pause(step * count)).collect();
        assert_eq!(pauses[..25], [Duration::ZERO; 25]);
        assert!(pauses[25..].iter().all(|pause| *pause > step * 200));
    }
}
