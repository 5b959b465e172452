//! What hosts send: the directory with its member lists, the join protocol and the peer protocol. No input leads to a
//! connection, whatever addresses it has.
//!
//! Nobody may add or remove a member without the signatures or the invitation for that, and a refusal changes nothing.

use crate::fixture::{
    Fixture, PASSWORD, access, mark_in_sync, recreate_directory, scratch_directory, slot_config,
};
use crate::mock_majority::MockMajority;
use crate::{join_messages, split_messages, state_directory};
use std::collections::BTreeSet;
use std::sync::{LazyLock, Mutex};
use std::time::Duration;
use strongroom_crypto::ed25519::PrivateKey;
use strongroom_crypto::hpke;
use strongroom_managed::{join, peer};
use strongroom_model::Id;
use strongroom_model::config::{Address, ClusterConfig, SlotConfig};
use strongroom_model::token::Role;
use strongroom_protocol::directory::{
    Directory, DirectoryResponse, MemberAddress, MemberList, Signature, SignedMemberList,
};
use strongroom_protocol::enrolment::join_line::{InvitationId, JoinLine};
use strongroom_protocol::notice::{Availability, HostNotice};
use strongroom_protocol::trust::TrustedHosts;
use strongroom_store::ReadRecords;
use strongroom_token::{Access, JoinRequest, PendingJoin, Token};

/// A directory response, whose lists the target also signs with the stolen key of one host.
const DIRECTORY: u8 = 0;
/// One message, which is only decoded.
const JOIN_MESSAGE: u8 = 1;
const PEER_MESSAGE: u8 = 2;
/// The keys and the name that a host presents with a valid invitation.
const JOIN_REQUEST: u8 = 3;
/// The plaintext of the response with the token's secrets.
const JOIN_APPROVAL: u8 = 4;
/// The first of the layers with the requests of one peer connection. There is one for each of [`SENDERS`].
const CONNECTION: u8 = 5;

/// A member; a removed host; a member that the fuzzed host does not know yet; and a host that never joined.
const SENDERS: [&str; 4] = ["member", "removed", "new", "unknown"];
/// A member whose removal the fuzzed host has not received.
const DEPARTED: &str = "departed";
const INVITED: &str = "invited";
const JOIN_APPROVAL_HPKE_INFO: &[u8] = b"strongroom cluster welcome 2";

static FIXTURE: LazyLock<Fixture> = LazyLock::new(|| Fixture::new("cluster", create_cluster));
static TOKEN: LazyLock<Token> = LazyLock::new(|| {
    let config = SlotConfig { cluster: Some(ClusterConfig::for_test()), ..FIXTURE.config.clone() };
    Token::new(config).with_majority_writer(&MockMajority)
});
/// The invitation for [`INVITED`]. It is not part of the fixture, because it expires.
static INVITATION: Mutex<Option<InvitationId>> = Mutex::new(None);

pub fn run(input: &[u8]) {
    match input {
        [DIRECTORY, response @ ..] => follow_directory(response),
        [JOIN_MESSAGE, message @ ..] => join::fuzzing::check_message(message),
        [PEER_MESSAGE, message @ ..] => peer::fuzzing::check_message(message),
        [JOIN_REQUEST, request @ ..] => _ = JoinRequest::decode(request).map(|request| redeem(&request)),
        [JOIN_APPROVAL, plaintext @ ..] => _ = accept_approval(plaintext),
        [layer, requests @ ..] => {
            SENDERS
                .get(usize::from(layer - CONNECTION))
                .into_iter()
                .for_each(|sender| converse(sender, requests));
        }
        [] => {}
    }
}

fn sign(key: &PrivateKey, message: &[u8]) -> Signature {
    let mut signature = [0; 64];
    key.sign(message, &mut signature).unwrap();
    signature
}

/// The hosts of the directory. The first one's key is stolen.
fn host_keys() -> [PrivateKey; 4] {
    [1, 2, 3, 4].map(|seed| PrivateKey::new(&[seed; 32]).unwrap())
}

/// Returns the directory of three hosts that have added a fourth, and then removed the first.
fn genuine_directory() -> Directory {
    let (keys, token, address) = (host_keys(), Id([1; 16]), "hsm-b.invalid:9466".to_owned());
    let lists = [(3, &keys[..3]), (4, &keys[..]), (5, &keys[1..])].map(|(number, members)| {
        let mut list = MemberList { number, token, hosts: members.iter().map(PrivateKey::public).collect() };
        list.hosts.sort_unstable();
        let signatures = members.iter().map(|key| (key.public(), sign(key, &list.signed_bytes()))).collect();
        SignedMemberList { list, signatures }
    });
    let signature = sign(&keys[1], &MemberAddress::signed_bytes(1, &address));
    let addresses = vec![MemberAddress { host: keys[1].public(), version: 1, address, signature }];
    Directory { token, lists: lists.to_vec(), addresses }
}

/// Checks that a client believes nothing that only one of its hosts has signed.
fn follow_directory(bytes: &[u8]) {
    static GENUINE: LazyLock<(Directory, [PrivateKey; 4])> =
        LazyLock::new(|| (genuine_directory(), host_keys()));
    let Ok(response) = DirectoryResponse::decode(bytes) else { return };
    assert_eq!(DirectoryResponse::decode(&response.encode(Vec::new())).as_ref(), Ok(&response));
    let ((genuine, [stolen, ..]), mut directory) = (&*GENUINE, response.directory);
    for signed in &mut directory.lists {
        signed.signatures.push((stolen.public(), sign(stolen, &signed.list.signed_bytes())));
    }
    // An identity file of an older release has the number 0.
    for number in [0, 3] {
        let followed =
            TrustedHosts { number, keys: genuine.lists[0].list.hosts.clone() }.follow([&directory]);
        let is_genuine = genuine.lists.iter().any(|signed| {
            signed.list.hosts == followed.keys && [number, signed.list.number].contains(&followed.number)
        });
        assert!(is_genuine, "a forged list was accepted");
    }
    for address in directory.addresses.iter().filter(|one| genuine.lists[1].list.hosts.contains(&one.host)) {
        assert!(address.verified().is_none() || genuine.addresses.contains(address), "a forged address");
    }
}

fn digest() -> ([u8; 32], u64) {
    TOKEN.store().unwrap().digest_summary().unwrap()
}

fn member_names() -> BTreeSet<String> {
    TOKEN.members().unwrap().into_iter().map(|member| member.name).collect()
}

/// Checks that the changed token is intact, and replaces it with the original.
fn reset() {
    assert_eq!(TOKEN.verify(&mut |_, _| {}).unwrap().faults, Vec::<String>::new());
    TOKEN.directory().unwrap();
    TOKEN.close();
    FIXTURE.reset();
    *INVITATION.lock().unwrap() = None;
}

fn converse(sender: &str, requests: &[u8]) {
    let (before, members) = (digest(), member_names());
    peer::fuzzing::answer(&TOKEN, pending_join(sender).request.member.signing_key, &split_messages(requests));
    if digest() != before {
        assert_ne!(sender, "unknown", "an unknown host changed the token");
        let may_change: &[&str] = if sender == "removed" { &[] } else { &["new", DEPARTED] };
        for name in member_names().symmetric_difference(&members) {
            assert!(may_change.contains(&&**name), "{sender} added or removed {name}");
        }
        reset();
    }
}

/// Returns the encrypted response, if the host was admitted.
fn redeem(request: &JoinRequest) -> Option<Vec<u8>> {
    let invite =
        |access: Access<'_>| TOKEN.invite_member(access, address("first"), INVITED, Duration::from_hours(24));
    let invitation =
        *INVITATION.lock().unwrap().get_or_insert_with(|| as_officer(&TOKEN, invite).unwrap().id());
    let (before, members) = (digest(), TOKEN.members().unwrap());
    mark_in_sync(&TOKEN);
    let Ok(Ok(response)) = TOKEN.redeem_invitation(&invitation, request) else {
        assert_eq!(digest(), before, "a refused request changed the token");
        return None;
    };
    let added: Vec<_> = TOKEN.members().unwrap().into_iter().filter(|one| !members.contains(one)).collect();
    assert!(added == [request.member.clone()] && request.member.name == INVITED);
    reset();
    Some(response)
}

/// Returns whether the new host has created its token.
fn accept_approval(plaintext: &[u8]) -> bool {
    let (joining, directory) = (pending_join(INVITED), scratch_directory().join("joining"));
    let (recipient, fingerprint) = (joining.request.member.encryption_key, joining.request.fingerprint());
    let sealed = hpke::seal(&recipient, JOIN_APPROVAL_HPKE_INFO, fingerprint.as_bytes(), plaintext).unwrap();
    let Ok(approval) = joining.decrypt_approval(&sealed) else { return false };
    let _ = (approval.is_member(), approval.confirmation_code());
    recreate_directory(&directory);
    let config = slot_config(&directory);
    let is_created = approval.create_token(&config).is_ok();
    let token = Token::new(config);
    assert!(token.id().is_ok() || !is_created, "the new token does not open");
    assert!(token.id().is_err() || is_created, "a refused response left a token behind");
    let _ = (token.members(), token.directory());
    token.close();
    is_created
}

fn address(name: &str) -> Address {
    Address::tls(&format!("{name}.invalid:9466")).unwrap()
}

/// Returns the keys of the host with this name, which are the same in every run.
fn pending_join(name: &str) -> PendingJoin {
    let line = JoinLine { inviter: address("first"), name: name.to_owned(), code: [0; 16] };
    PendingJoin::invited(&line, &name.as_bytes().into()).unwrap()
}

fn as_officer<T>(token: &Token, act: impl FnOnce(Access<'_>) -> T) -> T {
    mark_in_sync(token);
    act(access(&token.log_in(Role::Officer, None, PASSWORD).unwrap()))
}

/// The other hosts' tokens are kept beside the fixture. Only the seeds need them.
fn host_config(name: &str) -> SlotConfig {
    slot_config(&state_directory().join("tokens/cluster-hosts").join(name))
}

fn create_cluster(first: &Token) {
    let remove = |at: &Token, name| {
        as_officer(at, |access| at.remove_member(access, pending_join(name).request.member.id)).unwrap();
    };
    as_officer(first, |access| first.create_cluster(access, "first")).unwrap();
    let [member, other, departed, removed] =
        ["member", "other", DEPARTED, "removed"].map(|name| admit(first, name));
    replicate(&[first, &member, &other, &departed, &removed]);
    remove(first, "removed");
    replicate(&[first, &member, &other, &departed]);
    let new = admit(&member, "new");
    replicate(&[&member, &other, &departed, &new]);
    remove(&member, DEPARTED);
    [member, other, departed, removed, new].iter().for_each(Token::close);
}

fn admit(inviter: &Token, name: &str) -> Token {
    let (joining, config) = (pending_join(name), host_config(name));
    let approval = as_officer(inviter, |access| inviter.approve_join(access, &joining.request)).unwrap();
    recreate_directory(config.path.parent().unwrap());
    joining.decrypt_approval(&approval.sealed).unwrap().create_token(&config).unwrap();
    let token = Token::new(config);
    copy_records(inviter, &token);
    token.publish_address(&address(name), true).unwrap();
    token
}

/// Gives these hosts the same records, with each one's signature of the member list.
fn replicate(hosts: &[&Token]) {
    for should_sign in [false, true] {
        for from in hosts {
            if should_sign {
                from.sign_member_list().unwrap();
            }
            hosts.iter().for_each(|to| copy_records(from, to));
        }
    }
}

fn copy_records(from: &Token, to: &Token) {
    let (source, store) = (from.store().unwrap(), to.store().unwrap());
    let mut rows: Vec<_> =
        source.all_ids().unwrap().into_iter().flat_map(|id| source.full_record(id).unwrap()).collect();
    rows.retain(|row| {
        let known = store.full_record(row.record.header.id).unwrap();
        known.is_none_or(|known| known.record.header.version < row.record.header.version)
    });
    let member = to.member_id().unwrap().unwrap();
    to.write_replicated_changes(&store, member, |change| {
        rows.iter().try_for_each(|row| change.apply_remote(row))
    })
    .unwrap();
}

pub fn seeds() -> Vec<Vec<u8>> {
    let notice = HostNotice { availability: Availability::Fresh, directory_digest: 1, progress: None };
    let (genuine, request) = (genuine_directory(), pending_join(INVITED).request);
    let directories = [0, 3, 4].map(|number| DirectoryResponse {
        notice,
        list_number: Some(4),
        directory: genuine.after(number),
    });
    let mut seeds = directories.map(|response| response.encode(vec![DIRECTORY])).to_vec();
    seeds.extend(
        join::fuzzing::sample_messages(&request).into_iter().map(|one| join_messages(JOIN_MESSAGE, &[one])),
    );
    seeds.push(join_messages(JOIN_REQUEST, &[request.encode()]));
    seeds.push(join_messages(JOIN_APPROVAL, &[approval_plaintext(&request)]));
    let mut messages = peer::fuzzing::tunnel_messages();
    for sender in &SENDERS[..3] {
        let before = digest();
        let (requests, responses) =
            peer::fuzzing::record(Box::leak(Box::new(Token::new(host_config(sender)))), &TOKEN);
        assert_ne!(digest(), before, "{sender} had no news");
        reset();
        seeds.extend((CONNECTION..).take(SENDERS.len()).map(|layer| join_messages(layer, &requests[..3])));
        messages.extend(requests.into_iter().chain(responses));
    }
    seeds.extend(messages.into_iter().map(|message| join_messages(PEER_MESSAGE, &[message])));
    seeds
}

/// Joins with an encryption key whose private half is known, and decrypts the response.
fn approval_plaintext(request: &JoinRequest) -> Vec<u8> {
    let ((private, public), mut member) = (hpke::generate_key_pair().unwrap(), request.member.clone());
    member.encryption_key = public;
    let request = JoinRequest::from_member(member);
    let (sealed, fingerprint) = (redeem(&request).unwrap(), request.fingerprint());
    let plaintext = hpke::open(&private, JOIN_APPROVAL_HPKE_INFO, fingerprint.as_bytes(), &sealed).unwrap();
    assert!(accept_approval(&plaintext));
    plaintext.to_vec()
}
