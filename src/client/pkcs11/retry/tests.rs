//! Plays sequences of outcomes against the retry decision, without sockets or waiting.

use super::Decision::*;
use super::*;
use Function::*;
use strongroom_protocol::notice::Availability;

type Outcome = std::result::Result<CK_RV, CallError>;
const LOST: Outcome = Err(CallError::OutcomeUnknown(Error::DeviceRemoved));
const DOWN: Outcome = Err(CallError::Unreachable(Error::TokenNotPresent));
const STALE: Outcome = Err(CallError::Declined(Availability::Stale));
const AT_ONCE: Decision = Repeat(Duration::ZERO);
const UNKNOWN: Decision = OutcomeUnknown(Error::DeviceRemoved);

fn among(hosts: usize) -> Situation {
    let (now, other_hosts) = (Instant::now(), hosts - 1);
    Situation { now, host: 0, other_hosts, can_fail_over: hosts > 1, is_worth_waiting: true }
}

/// Each attempt goes to the next host.
fn play<const N: usize>(
    function: Function,
    mut situation: Situation,
    outcomes: [Outcome; N],
) -> [Decision; N] {
    let mut attempts = Attempts::default();
    outcomes.map(|outcome| {
        let decision = attempts.decide(function, function.retry(), outcome, situation);
        situation.host += 1;
        decision
    })
}

fn elsewhere(excluded: std::ops::Range<usize>, otherwise: CK_RV) -> Decision {
    RepeatElsewhere { delay: Duration::ZERO, excluded: HostSet::of(excluded), otherwise }
}

#[test]
fn lost_response_is_repeated_as_the_function_allows() {
    assert_eq!(play(C_Sign, among(3), [LOST, LOST, Ok(CKR_OK)]), [AT_ONCE, AT_ONCE, Return(Ok(CKR_OK))]);
    assert_eq!(play(C_Login, among(3), [DOWN, LOST, LOST]), [AT_ONCE, AT_ONCE, UNKNOWN]);
    assert_eq!(play(C_Login, among(1), [LOST]), [UNKNOWN]);
    assert_eq!(play(C_SetPIN, among(3), [STALE, DOWN, LOST]), [AT_ONCE, AT_ONCE, UNKNOWN]);
}

#[test]
fn missing_object_counts_as_destroyed_only_if_this_call_may_have_done_it() {
    for (first, code) in [(LOST, CKR_OK), (Ok(CKR_PENDING), CKR_OK), (DOWN, CKR_OBJECT_HANDLE_INVALID)] {
        assert_eq!(
            play(C_DestroyObject, among(3), [first, Ok(CKR_OBJECT_HANDLE_INVALID)])[1],
            Return(Ok(code))
        );
    }
}

#[test]
fn incomplete_change_goes_to_each_other_host_once() {
    let refused = [1, 2].map(|tried| elsewhere(0..tried, CKR_TOKEN_WRITE_PROTECTED));
    assert_eq!(play(C_GenerateKey, among(3), [Ok(CKR_TOKEN_WRITE_PROTECTED), STALE]), refused);
    assert_eq!(play(C_GenerateKey, among(3), [Ok(CKR_PENDING)]), [Return(Ok(CKR_PENDING))]);
    let outcomes = [Ok(CKR_PENDING), Ok(CKR_DEVICE_ERROR), DOWN];
    let pending = [1, 2, 2].map(|tried| elsewhere(0..tried, CKR_PENDING));
    assert_eq!(play(C_SetAttributeValue, among(3), outcomes), pending);
}

#[test]
fn without_hope_each_host_is_tried_once() {
    let hopeless = |hosts| Situation { is_worth_waiting: false, ..among(hosts) };
    assert_eq!(play(C_Sign, hopeless(2), [DOWN, DOWN]), [AT_ONCE, GiveUp(Error::TokenNotPresent)]);
    assert_eq!(play(C_DestroyObject, hopeless(1), [Ok(CKR_PENDING), DOWN])[1], Return(Ok(CKR_PENDING)));
    assert_eq!(play(C_Sign, hopeless(1), [Err(CallError::Redirected { other_host: 2 })]), [RepeatAt(2)]);
}

#[test]
fn delays_double_and_end_after_the_outage_wait() {
    let (mut attempts, mut situation, mut delays) = (Attempts::default(), among(2), Vec::new());
    while let Repeat(delay) = attempts.decide(C_Sign, Retry::Always, DOWN, situation) {
        situation.now += delay;
        delays.push(delay.as_millis());
    }
    assert_eq!(delays[..11], [0, 0, 2, 4, 8, 16, 32, 64, 128, 200, 200]);
    assert_eq!(delays.iter().sum::<u128>() / 1000, 31);
}
