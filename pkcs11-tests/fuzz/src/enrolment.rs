//! Enrolment lines, `--trust` lines and join lines in pasted text.
//!
//! Whatever is found must be found again, unchanged, after it was printed with its checksum.

use strongroom_model::Id;
use strongroom_model::config::Address;
use strongroom_protocol::enrolment::checksum::{self, ChecksumVerdict};
use strongroom_protocol::enrolment::join_line::JoinLine;
use strongroom_protocol::enrolment::trust_line::TrustLine;
use strongroom_protocol::enrolment::{Invitation, line_parser};
use strongroom_protocol::trust::TrustedHosts;

pub fn run(input: &[u8]) {
    let text = strongroom_base::text::text(input).unwrap_or_else(|_| String::from_utf8_lossy(input).into());
    if let Some(invitation) = Invitation::parse(&text) {
        assert_eq!(Invitation::parse(&invitation.to_string()), Some(invitation));
    }
    if let Ok(line) = line_parser::parse_enrolment_line(&text) {
        let mut invitation = line.invitation;
        checksum::embed_checksums(&mut invitation);
        let found = line_parser::parse_enrolment_line(&format!("strongroom enroll {invitation}")).unwrap();
        assert_eq!((found.invitation, found.verdict), (invitation, ChecksumVerdict::Intact));
    }
    if let Ok(line) = line_parser::parse_trust_line(&text) {
        assert_eq!(line_parser::parse_trust_line(&line.to_string()).unwrap(), line);
    }
    if let Ok(line) = JoinLine::parse(&text) {
        assert!(join_lines().contains(&line), "the checksum missed a change: {line}");
    }
    // A mutation cannot compute a checksum, so the input also serves as the address and the name of a new line.
    if let Some((inviter, name)) = text.split_once('/')
        && let Some(inviter) = Address::tls(inviter).filter(|_| JoinLine::is_valid_name(name))
    {
        let line = JoinLine { inviter, name: name.to_owned(), code: [5; 16] };
        assert!(JoinLine::parse(&line.to_string()).ok().is_none_or(|found| found == line), "{line}");
    }
}

fn join_lines() -> [JoinLine; 2] {
    let line =
        |inviter| JoinLine { inviter: Address::tls(inviter).unwrap(), name: "hsm-b".into(), code: [5; 16] };
    ["hsm-a.example:9466", "[2001:db8::1]:7"].map(line)
}

pub fn seeds() -> Vec<Vec<u8>> {
    let hosts =
        ["hsm-a.example:9466", "192.0.2.1:9466", "[2001:db8::1]:7"].map(|host| Address::tls(host).unwrap());
    let mut invitation = Invitation { hosts: hosts.to_vec(), slot: 3, code: [5; 16], host: [0xfb; 32] };
    let without_checksum = invitation.to_string();
    checksum::embed_checksums(&mut invitation);
    let trusted = TrustedHosts { number: 4, keys: vec![[1; 32], [0xfe; 32]] };
    let trust = TrustLine { hosts: trusted, token: Some(Id([7; 16])), addresses: hosts.to_vec() }.to_string();
    let old_trust = format!("keys:{}", trust.rsplit(':').next().unwrap());
    let forms = |line: String| {
        let wrapped =
            format!("At 10:30 you wrote:\n> strongroom enroll '{}\\\n> {}'.", &line[..30], &line[30..]);
        let utf16 = format!("\u{feff}{line}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        [line.replace(',', " ").into_bytes(), line.into_bytes(), wrapped.into_bytes(), utf16]
    };
    let lines = [without_checksum, invitation.to_string(), trust, old_trust].into_iter();
    let lines = lines.chain(join_lines().map(|line| line.to_string()));
    lines.flat_map(forms).chain([b"hsm-a.example:9466/hsm-b".to_vec()]).collect()
}
