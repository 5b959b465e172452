//! Forms a cluster from hosts that share a *join secret*, with no person to pass lines between them.
//!
//! The first host may create a token only if no other host has one, and a host that does not respond may have one. So
//! each host without a token proves that in a *roll call*, on the port that its service will use. The first host then
//! issues invitations whose codes the others derive from the secret.

use super::messages::Proof;
use std::convert::Infallible;
use std::io;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;
use strongroom_crypto::hash::Hmac;
use strongroom_crypto::{Secret, derive};
use strongroom_model::Id;
use strongroom_model::config::Address;
use strongroom_protocol::enrolment::join_line::JoinLine;
use strongroom_server::listeners::build_runtime;
use subtle::ConstantTimeEq;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// The first bytes of a challenge and of its response.
const MAGIC: &[u8; 22] = b"strongroom-roll-call/1";
/// A host does not respond during its own attempt to reach the first host, which takes up to 10 seconds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
const CHALLENGE_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_CONNECTIONS: usize = 64;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

type Nonce = [u8; 16];

/// A host's name, and the address of its service.
#[derive(Clone)]
pub struct NamedHost {
    pub name: String,
    pub address: Address,
}

/// The secret that the hosts of a new cluster share, bound to the host that creates the token. Hosts that disagree on
/// that host therefore never create two tokens.
#[derive(Clone)]
pub struct JoinSecret {
    key: Arc<Secret>,
    first: NamedHost,
}

/// Why a host has not proved that it has no token.
#[derive(Debug)]
pub enum Unconfirmed {
    Unreachable(io::Error),
    /// Something else listens on its port, normally the service.
    Serving,
    /// It has another name, another join secret or another first host.
    WrongProof,
}

impl JoinSecret {
    /// Anybody who can connect to a waiting host can test guesses offline, so the secret must not be a password.
    pub const MIN_LENGTH: usize = 32;

    /// Returns `None` if the secret is too short.
    pub fn new(secret: &[u8], first: NamedHost) -> Option<JoinSecret> {
        let key = derive::hkdf_sha256(first.name.as_bytes(), secret, b"strongroom join secret", 32);
        (secret.len() >= JoinSecret::MIN_LENGTH).then(|| JoinSecret { key: Arc::new(key), first })
    }

    /// Returns the invitation that the first host issues for this name when it creates the cluster.
    pub fn derive_line(&self, name: &str) -> JoinLine {
        let derived = Hmac::sha256(&self.key, &[b"invitation", name.as_bytes()]);
        let code = std::array::from_fn(|index| derived[index]);
        JoinLine { inviter: self.first.address.clone(), name: name.to_owned(), code }
    }

    fn prove_no_token(&self, nonce: &Nonce, name: &str) -> Proof {
        Hmac::sha256(&self.key, &[b"no token", nonce, name.as_bytes()])
    }

    async fn respond(&self, mut stream: impl AsyncRead + AsyncWrite + Unpin, own: &str) -> io::Result<()> {
        let nonce = read_message(&mut stream).await?;
        stream.write_all(&[&MAGIC[..], &self.prove_no_token(&nonce, own)].concat()).await
    }

    async fn challenge(
        &self,
        mut stream: impl AsyncRead + AsyncWrite + Unpin,
        name: &str,
    ) -> Result<(), Unconfirmed> {
        let nonce =
            Id::random().map_err(|error| Unconfirmed::Unreachable(io::Error::other(error.meaning())))?.0;
        stream.write_all(&[&MAGIC[..], &nonce].concat()).await.map_err(Unconfirmed::Unreachable)?;
        let proof: Proof = read_message(&mut stream).await.map_err(|_| Unconfirmed::Serving)?;
        let is_valid = proof.ct_eq(&self.prove_no_token(&nonce, name));
        bool::from(is_valid).then_some(()).ok_or(Unconfirmed::WrongProof)
    }

    async fn ask(self, host: NamedHost) -> Result<(), Unconfirmed> {
        let exchange = async {
            let stream = TcpStream::connect(host.address.to_string()).await;
            self.challenge(stream.map_err(Unconfirmed::Unreachable)?, &host.name).await
        };
        timeout(RESPONSE_TIMEOUT, exchange)
            .await
            .map_err(|elapsed| Unconfirmed::Unreachable(elapsed.into()))?
    }
}

async fn read_message<const N: usize>(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<[u8; N]> {
    let (mut magic, mut content) = ([0; MAGIC.len()], [0; N]);
    stream.read_exact(&mut magic).await?;
    if magic != *MAGIC {
        return Err(io::ErrorKind::InvalidData.into());
    }
    stream.read_exact(&mut content).await.map(|_| content)
}

/// The roll call, as seen by a host that has no token. It responds to challenges only during a call of a method.
pub struct RollCall<'a> {
    pub secret: &'a JoinSecret,
    /// This host's name.
    pub name: &'a str,
    /// The port on which its service is going to listen.
    pub listener: &'a TcpListener,
}

impl RollCall<'_> {
    /// Responds to challenges for this long.
    pub fn wait(&self, duration: Duration) -> io::Result<()> {
        self.respond_during(async { sleep(duration).await })
    }

    /// Challenges all these hosts at once. Returns those that have not proved that they have no token.
    pub fn ask<'h>(&self, hosts: &'h [NamedHost]) -> io::Result<Vec<(&'h NamedHost, Unconfirmed)>> {
        self.respond_during(async {
            let tasks: Vec<_> = hosts
                .iter()
                .map(|host| (host, tokio::spawn(self.secret.clone().ask(host.clone()))))
                .collect();
            let mut unconfirmed = Vec::new();
            for (host, task) in tasks {
                let outcome = task.await.unwrap_or_else(|error| Err(Unconfirmed::Unreachable(error.into())));
                unconfirmed.extend(outcome.err().map(|reason| (host, reason)));
            }
            unconfirmed
        })
    }

    fn respond_during<T>(&self, work: impl Future<Output = T>) -> io::Result<T> {
        build_runtime()?.block_on(async {
            self.listener.set_nonblocking(true)?;
            let listener = tokio::net::TcpListener::from_std(self.listener.try_clone()?)?;
            let mut responses = JoinSet::new();
            let outcome = tokio::select! {
                outcome = work => outcome,
                never = self.accept(&listener, &mut responses) => match never {},
            };
            // A connection that is closed without a response looks like a service.
            while responses.join_next().await.is_some() {}
            Ok(outcome)
        })
    }

    async fn accept(&self, listener: &tokio::net::TcpListener, responses: &mut JoinSet<()>) -> Infallible {
        loop {
            if responses.len() >= MAX_CONNECTIONS {
                responses.join_next().await;
            }
            let Ok((stream, _)) = listener.accept().await else {
                sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            };
            let (secret, name) = (self.secret.clone(), self.name.to_owned());
            responses
                .spawn(async move { drop(timeout(CHALLENGE_TIMEOUT, secret.respond(stream, &name)).await) });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::Config;
    use strongroom_base::format::hex;

    fn secret(byte: u8, first: &str) -> JoinSecret {
        let first = NamedHost { name: first.into(), address: Address::tls("hsm-a:9466").unwrap() };
        JoinSecret::new(&[byte; 32], first).unwrap()
    }

    fn block_on<T>(work: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(work)
    }

    #[test]
    fn derivations_match_the_specification() {
        let secret = secret(b'x', "hsm-a");
        assert_eq!(hex(&secret.derive_line("hsm-b").code), "093e0d3f6433d8034972421c30095f47");
        assert_eq!(
            hex(&secret.prove_no_token(&[7; 16], "hsm-b")),
            "fd771406ac640efdfe87e7499c59e7cb54bc1d4c5ce54fc8d6e7d8f646de4169"
        );
    }

    #[test]
    fn proof_needs_the_same_secret_first_host_and_name() {
        let ask = |responder: JoinSecret, name| {
            let (asker, (near, far)) = (secret(1, "a"), tokio::io::duplex(64));
            block_on(async { tokio::join!(asker.challenge(near, "b"), responder.respond(far, name)).0 })
        };
        assert!(ask(secret(1, "a"), "b").is_ok());
        for (responder, name) in [(secret(2, "a"), "b"), (secret(1, "b"), "b"), (secret(1, "a"), "c")] {
            assert!(matches!(ask(responder, name), Err(Unconfirmed::WrongProof)));
        }
    }

    proptest! {
        #![proptest_config(Config { failure_persistence: None, ..Config::default() })]

        #[test]
        fn only_a_challenge_is_answered_and_other_bytes_prove_nothing(
            kept in prop_oneof![Just(MAGIC.len()), 0..MAGIC.len()],
            rest in prop::collection::vec(any::<u8>(), 0..64),
        ) {
            let (bytes, secret, mut written) = ([&MAGIC[..kept], &rest].concat(), secret(1, "a"), Vec::new());
            let _ = block_on(secret.respond(tokio::io::join(&bytes[..], &mut written), "b"));
            let is_challenge = bytes.starts_with(MAGIC) && bytes.len() >= MAGIC.len() + size_of::<Nonce>();
            prop_assert_eq!(!written.is_empty(), is_challenge);
            prop_assert!(block_on(secret.challenge(tokio::io::join(&bytes[..], Vec::new()), "b")).is_err());
        }
    }
}
