//! What the `strongroom` command reads: the lists of a batch, and a host's reports. Also the arguments of administrative
//! requests, which the target `admin` executes, but far more slowly.
//!
//! Verifying a signed list must find what was signed, and nothing may put a control character on the terminal.

use crate::admin::collect_reports;
use crate::requests::Sample;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use strongroom_base::format::hex;
use strongroom_cli::fuzzing::check_list;
use strongroom_protocol::admin::envelope::Outcome;
use strongroom_protocol::admin::report::Failure;
use strongroom_protocol::admin::requests::audit::FollowAuditLog;
use strongroom_protocol::admin::requests::backup::Chunk;
use strongroom_protocol::admin::requests::{self, AdminRequest, Execute, RequestKind, decode, encode};

const LIST: u8 = 0;
/// These two are followed by a byte that selects a row of the table of requests.
const ARGUMENTS: u8 = 1;
const REPORT: u8 = 2;
const CHUNK_OR_OUTCOME: u8 = 3;

pub fn run(input: &[u8]) {
    let kind = |row: &u8| requests::all().nth(usize::from(*row));
    match input {
        [LIST, list @ ..] => drop(check_list(list)),
        [ARGUMENTS, row, arguments @ ..] => {
            _ = kind(row).map(|kind| requests::dispatch(&mut RoundTrip, kind, arguments))
        }
        [REPORT, row, report @ ..] => _ = kind(row).map(|kind| (Sample::of(kind).check_report)(report)),
        [CHUNK_OR_OUTCOME, bytes @ ..] => {
            let _ = Chunk::decode(bytes);
            if let Ok(outcome) = decode::<Outcome>(bytes, usize::MAX) {
                assert_eq!(decode(&encode(&outcome), usize::MAX), Ok(outcome));
            }
        }
        _ => {}
    }
}

/// Stands in for a host, and only checks that a request survives a round trip.
struct RoundTrip;

impl<R: AdminRequest> Execute<R> for RoundTrip {
    fn execute(&mut self, request: R) -> Result<R::Reply, Failure> {
        let encoded = encode(&request);
        assert_eq!(decode::<R>(&encoded, usize::MAX).map(|again| encode(&again)), Ok(encoded));
        Err(Failure::reported())
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    let mut seeds: Vec<_> = lists().iter().map(|list| [&[LIST], &list[..]].concat()).collect();
    for (row, kind) in (0..).zip(requests::all()) {
        seeds.push([&[ARGUMENTS, row], &Sample::of(kind).arguments[..]].concat());
        seeds.extend(reports(kind).map(|report| [vec![REPORT, row], report].concat()));
    }
    let chunk = Chunk { done: 1, total: 2, data: Some(vec![3]) };
    let others = [encode(&chunk), encode(&Outcome::Reported(vec![1])), encode(&Outcome::NotExecuted)];
    seeds.extend(others.map(|bytes| [vec![CHUNK_OR_OUTCOME], bytes].concat()));
    seeds
}

/// Returns a real service's reports to an officer and to a user, each of whom has made a request for approval.
fn reports(kind: &'static RequestKind) -> impl Iterator<Item = Vec<u8>> {
    let logins = [(0, "set_quorum"), (1, "request_opening")].into_iter();
    logins.filter(move |_| kind != FollowAuditLog::KIND).filter_map(move |(login, first)| {
        let first = requests::find(first).filter(|first| *first != kind);
        collect_reports(login, &first.into_iter().chain([kind]).map(Sample::of).collect::<Vec<_>>()).pop()?
    })
}

/// Returns lists to sign in each syntax and encoding, and their signed lines.
fn lists() -> Vec<Vec<u8>> {
    let (digest, base64) = (hex(&[0xab; 32]), STANDARD.encode([0xfb; 32]));
    let unsigned = [
        "file\r\n a name with spaces \r\n\"quoted\"\r\n".to_owned(),
        format!("{digest}\n{digest}  name\n\\{digest} *a\\nb\n"),
        format!("SHA256 (name) = {digest}\n"),
        format!("{base64} \"a\\u001bb\"\n"),
        "FAILED  line 1: a reason\n".to_owned(),
    ];
    let signed = unsigned.iter().flat_map(|list| check_list(list.as_bytes()));
    let utf16 = |order: fn(u16) -> [u8; 2]| {
        format!("\u{feff}{}", unsigned[1]).encode_utf16().flat_map(order).collect()
    };
    let texts = unsigned.iter().cloned().chain(signed).map(String::into_bytes);
    texts.chain([utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]).collect()
}
