//! The requests of `strongroom key open` and `key close`.

use crate::{Execute, Failure, Host, failure};
use std::sync::Mutex;
use std::time::Duration;
use strongroom_base::error::Error;
use strongroom_base::lock::locked;
use strongroom_model::Id;
use strongroom_model::approval::acts;
use strongroom_protocol::admin::requests::approvals::RequestView;
use strongroom_protocol::admin::requests::openings::{
    CloseKey, ClosedOpenings, ListOpenings, ListOriginalHosts, OpeningView, RequestOpening,
};
use strongroom_server::{Server, account};
use strongroom_token::approvals::PendingRequest;
use strongroom_token::{OpeningClient, OpeningTerms, Token};

/// How often a service wipes the keys whose opening has ended.
const WIPE_INTERVAL: Duration = Duration::from_secs(1);

/// Starts the thread that wipes keys, at the first request for an opening.
fn start_wiping_thread(server: &'static Server) -> Result<(), Error> {
    static IS_RUNNING: Mutex<bool> = Mutex::new(false);
    let mut is_running = locked(&IS_RUNNING);
    if !*is_running {
        let wipe = move || {
            loop {
                std::thread::sleep(WIPE_INTERVAL);
                server.tokens().iter().for_each(Token::remove_ended_openings);
            }
        };
        let spawned = std::thread::Builder::new().name("openings".into()).spawn(wipe);
        spawned.map_err(|error| Error::HostMemory.because(error))?;
        *is_running = true;
    }
    Ok(())
}

impl Host<'_> {
    fn service_with_openings(&self) -> Result<&'static Server, Failure> {
        self.server().ok_or_else(|| Failure::new("Only a service keeps keys open."))
    }

    /// Returns the client or account that a request names, or else the caller, with its name.
    fn resolve_opening_client(&self, request: &RequestOpening) -> Result<(OpeningClient, String), Failure> {
        let client = match (&request.client, &request.account) {
            (None, None) => self.token.served_client().ok_or(Error::GeneralError)?,
            (Some(name), None) => OpeningClient::Enrolled(self.find_enrolled_client(name)?),
            (None, Some(name)) => OpeningClient::Account(resolve_account(name)?),
            (Some(_), Some(_)) => return Err(Failure::usage("Name a client or an account, not both.")),
        };
        let name = match client {
            OpeningClient::Enrolled(id) => self.token.client(id)?.ok_or(Error::GeneralError)?.name,
            OpeningClient::Account(uid) => account::name(uid),
        };
        Ok((client, name))
    }

    fn find_enrolled_client(&self, name: &str) -> Result<Id, Failure> {
        let mut clients = self.token.clients()?;
        clients.retain(|client| client.name == name && client.invited_until.is_none());
        match &clients[..] {
            [client] => Ok(client.id),
            [] => Err(failure!("There is no enrolled client {name}.").hint(
                "ask an officer for the name, which `serve clients` shows; for programs at the host's socket, use \
                 --account.",
            )),
            _ => Err(failure!("Several clients are named {name}.")
                .hint("run the command on that client, without --client.")),
        }
    }

    /// Returns a request for an opening that has all its approvals. It is still pending if the host was out of sync at the
    /// last approval, and repeating any approval then carries it out.
    pub(crate) fn find_approved_opening(&self, id: Id) -> Result<Option<PendingRequest>, Failure> {
        let (registry, requests) = (self.token.registry()?, self.token.pending_requests()?);
        let is_wanted =
            |request: &PendingRequest| request.id() == id && *request.statement.act.kind() == acts::KEY_OPEN;
        let request =
            requests.into_iter().find(is_wanted).filter(|_| self.token.share_recipient(id).is_some());
        Ok(request.filter(|request| request.is_approved(&registry)))
    }

    /// Opens the key if `request` is for an opening and has all its approvals.
    pub(crate) fn complete_opening(&self, request: &PendingRequest) -> Result<(), Failure> {
        if !request.is_approved(&self.token.registry()?) {
            return Ok(());
        }
        let until = self
            .token
            .complete_opening(request.id())
            .map_err(|error| self.explain_refusal("The key was not opened", error))?;
        if let Some(until) = until {
            let (host, until) = (&request.statement.host.name, humantime::format_rfc3339_seconds(until));
            self.notice(format!("The key is open at the host {host} until {until}."));
        }
        Ok(())
    }
}

fn resolve_account(name: &str) -> Result<u32, Failure> {
    // The name becomes an argument of `getent`.
    let uid = Some(name).filter(|name| !name.starts_with('-')).and_then(account::uid);
    uid.ok_or_else(|| {
        failure!("There is no account {name} on the host.")
            .hint("give the name or UID of the Unix account that the program runs as.")
    })
}

impl Execute<RequestOpening> for Host<'_> {
    fn execute(&mut self, request: RequestOpening) -> Result<RequestView, Failure> {
        start_wiping_thread(self.service_with_openings()?)?;
        let (client, client_name) = self.resolve_opening_client(&request)?;
        let RequestOpening { id, key, seconds, uses, digest, command, .. } = request;
        let terms = OpeningTerms {
            client,
            client_name,
            duration: Duration::from_secs(seconds),
            uses,
            digest,
            command,
        };
        let request = self
            .token
            .request_opening(self.access(), key, terms, id)
            .map_err(|error| self.explain_refusal("No request was made", error))?;
        Ok(self.view_request(&self.token.registry()?, &request))
    }
}

impl Execute<CloseKey> for Host<'_> {
    fn execute(&mut self, CloseKey { key, opening }: CloseKey) -> Result<ClosedOpenings, Failure> {
        self.service_with_openings()?;
        self.token
            .close_key(self.access(), key, opening)
            .map_err(|error| self.explain_refusal("Nothing was closed", error))
    }
}

impl Execute<ListOpenings> for Host<'_> {
    fn execute(&mut self, ListOpenings { key }: ListOpenings) -> Result<Vec<OpeningView>, Failure> {
        self.service_with_openings()?;
        self.token
            .list_openings(self.access(), key)
            .map_err(|error| self.explain_refusal("No openings were listed", error))
    }
}

impl Execute<ListOriginalHosts> for Host<'_> {
    fn execute(&mut self, ListOriginalHosts { key }: ListOriginalHosts) -> Result<Vec<Id>, Failure> {
        Ok(self.token.original_hosts(key)?)
    }
}
