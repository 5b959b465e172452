//! `strongroom enroll`: makes this machine a client of a token on other hosts.

use crate::context::{Context, Options, unreached};
use crate::draft::Draft;
use crate::output::{Answer, Failure, Outcome};
use crate::system::{ADMINISTRATOR, usual_configuration};
use crate::{Run, hosts};
use serde_json::json;
use std::fs::OpenOptions;
use std::io::Write;
use std::path::{Path, PathBuf};
use strongroom::config::{Config, RemoteSlot};
use strongroom::error::Error;
use strongroom::service::command::Unreached;
use strongroom::store::folder_of;
use strongroom_client::enrolment::{HostKeys, Invitation};
use strongroom_client::identity::Identity;
use strongroom_client::tls::PublicKey;

/// Make this machine a client of a token on other hosts.
///
/// Makes a key here, gets its certificate, and adds the slot to the configuration: the one that --config names or the library
/// finds, else /etc/strongroom/config.toml for root and ~/.config/strongroom/config.toml for others.
#[derive(clap::Args)]
#[group(skip)]
#[command(group = clap::ArgGroup::new("what").required(true).args(["line", "update", "trust"]))]
pub struct Enroll {
    /// The line that `strongroom serve enroll` printed on one of the hosts, or - to read it from standard input.
    line: Option<String>,
    /// Learn the keys of the cluster's present hosts instead: after one was added or removed.
    #[arg(long)]
    update: bool,
    /// Trust exactly the hosts in this line of `strongroom serve host-key` instead: after a host's key was renewed.
    #[arg(long, value_name = "LINE")]
    trust: Option<String>,
    /// With --trust: even if no host answers with these keys now.
    #[arg(long, conflicts_with_all = ["line", "update"])]
    force: bool,
    /// Use the machine's configuration, which services read, even if this account has its own: /etc/strongroom/config.toml, or
    /// on Windows %ProgramData%\Strongroom\config.toml.
    #[arg(long)]
    machine: bool,
}

impl Run for Enroll {
    fn run(&self, context: &mut Context) -> Outcome {
        if !self.machine {
            return self.run_in(context);
        }
        if context.options.config.is_some() {
            return Err(
                Failure::usage("--machine and --config both name a configuration.").next("leave one out.")
            );
        }
        let config = Some(machine_configuration()?);
        self.run_in(&mut Context::new(Options { config, ..context.options.clone() }))
    }
}

#[cfg(unix)]
fn machine_configuration() -> Result<PathBuf, Failure> {
    Ok("/etc/strongroom/config.toml".into())
}

#[cfg(windows)]
fn machine_configuration() -> Result<PathBuf, Failure> {
    strongroom_client::place::of_machine()
        .ok_or_else(|| Failure::new("%ProgramData% is not set.").next("name the file with --config."))
}

impl Enroll {
    fn run_in(&self, context: &mut Context) -> Outcome {
        if let Some(line) = &self.trust {
            return trust(context, line, self.force);
        }
        let line = match self.line.as_deref() {
            None => return update(context),
            Some("-") => std::io::read_to_string(std::io::stdin()).unwrap_or_default(),
            Some(line) => line.to_owned(),
        };
        // People paste the whole command, too.
        let line = line.split_whitespace().last().unwrap_or_default().trim_matches('\'');
        let invitation = Invitation::parse(line).ok_or_else(|| {
            Failure::usage("This is no line of `strongroom serve enroll`, or it was cut.")
                .next("copy all of it.")
        })?;
        enroll(&Plan::new(context, &invitation)?, &invitation)
    }
}

/// What an enrolment writes.
struct Plan {
    file: PathBuf,
    slot: RemoteSlot,
    identity: PathBuf,
    /// What is added to the configuration. Empty if it has the slot already.
    addition: String,
}

impl Plan {
    fn new(context: &mut Context, invitation: &Invitation) -> Result<Plan, Failure> {
        let file = context.options.config.clone().unwrap_or_else(usual_configuration);
        let config = if file.exists() { Config::read(&file) } else { Config::usual() };
        let config = config.map_err(|_| {
            Failure::new("The configuration cannot be used.")
                .next("correct it, or name another with --config.")
        })?;
        let wanted = context.options.slot;
        let is_same = |slot: &&RemoteSlot| {
            let has_host = invitation.hosts.iter().any(|host| slot.service.contains(host));
            has_host && slot.theirs == invitation.slot && wanted.is_none_or(|id| id == slot.id)
        };
        if let Some(slot @ RemoteSlot { identity: Some(identity), .. }) = config.remote.iter().find(is_same) {
            return Ok(Plan {
                file,
                slot: slot.clone(),
                identity: identity.clone(),
                addition: String::new(),
            });
        }
        // A configuration without slots means one, which would be gone beside another.
        let keeps_usual =
            cfg!(unix) && config.has_usual_slot && config.slots.iter().any(|slot| slot.path.exists());
        let local = config.slots.iter().filter(|_| keeps_usual || !config.has_usual_slot).map(|slot| slot.id);
        let used: Vec<u64> = local.chain(config.remote.iter().map(|slot| slot.id)).collect();
        let id = wanted.or_else(|| (0..).find(|id| !used.contains(id))).unwrap_or_default();
        if used.contains(&id) || id > i32::MAX as u64 {
            return Err(Failure::new(format!("{} cannot have another slot {id}.", file.display()))
                .next("leave --slot out, or name another one."));
        }
        let name = format!("client-{id}.pem");
        let identity = folder_of(&file).join(&name);
        let service = invitation.hosts.clone();
        let listed: Vec<String> = service.iter().map(|host| format!("{:?}", host.with_scheme())).collect();
        let mut addition = if keeps_usual { "\n[[slot]]\nid = 0\n" } else { "" }.to_owned();
        addition += &format!(
            "\n[[slot]]\nid = {id}\nservice = [{}]\nservice_identity = {name:?}\n",
            listed.join(", ")
        );
        if invitation.slot != 0 {
            addition += &format!("service_slot = {}\n", invitation.slot);
        }
        let slot = RemoteSlot {
            id,
            service,
            account: None,
            identity: Some(identity.clone()),
            theirs: invitation.slot,
        };
        Ok(Plan { file, slot, identity, addition })
    }
}

fn unwritten(path: &Path) -> impl Fn(std::io::Error) -> Failure {
    move |error| {
        Failure::new(format!("{} cannot be written: {error}.", path.display()))
            .next(format!("run this as {ADMINISTRATOR}, or name a configuration of your own with --config."))
    }
}

fn enroll(Plan { file, slot, identity, addition }: &Plan, invitation: &Invitation) -> Outcome {
    // The line works once, so first find out whether the files can be written.
    std::fs::create_dir_all(folder_of(file)).map_err(unwritten(file))?;
    tempfile::tempfile_in(folder_of(identity)).map_err(unwritten(identity))?;
    if file.exists() && !addition.is_empty() {
        OpenOptions::new().append(true).open(file).map_err(unwritten(file))?;
    }
    let another = "get a new one: `strongroom serve enroll` on one of the hosts.";
    let accepted = invitation.accept().map_err(|why| match why {
        Unreached::Refused(Error::PinIncorrect) => {
            Failure::new("This line was used already, or another one took its place.").next(another)
        }
        Unreached::Refused(Error::PinExpired) => Failure::new("This line is too old.").next(another),
        why => unreached(slot, &why),
    })?;
    write(identity, &accepted)?;
    if !addition.is_empty() {
        let config = OpenOptions::new().append(true).create(true).open(file);
        let added = config
            .and_then(|mut config| config.write_all(addition.as_bytes()).and_then(|()| config.sync_all()));
        added.map_err(unwritten(file))?;
    }
    let (id, config, key) = (slot.id, file.display().to_string(), identity.display().to_string());
    let at_slot = if id == 0 { String::new() } else { format!(" --slot {id}") };
    let sentence = format!(
        "This machine is a client of the token at {}: slot {id} in {config}.\nIts key is in {key}. Programs must be able \
         to read that file when they start.\nNext: `strongroom serve status{at_slot}` shows the hosts.",
        slot.place()
    );
    let hosts: Vec<String> = slot.service.iter().map(ToString::to_string).collect();
    Ok(Answer::done(
        sentence,
        json!({ "slot": id, "configuration": config, "identity": key, "hosts": hosts }),
    ))
}

fn write(path: &Path, identity: &Identity) -> Result<(), Failure> {
    let mut draft = Draft::new(path).map_err(unwritten(path))?;
    draft.write_all(identity.text().as_bytes()).and_then(|()| draft.keep()).map_err(unwritten(path))
}

/// Believes from now on the hosts that all of the slot's hosts name which answer. So a removed host cannot name itself, as long
/// as another one answers, too.
fn update(context: &mut Context) -> Outcome {
    let (slot, path) = &enrolled_slot(context)?;
    let (mut lists, mut failure, mut is_current) = (Vec::new(), None, false);
    for (_, answer) in hosts::ask(slot) {
        let trouble = match answer {
            // A host that is cut off has an old list, which may still keep a removed host from naming itself.
            Ok(answer) => {
                let trouble = answer.trouble();
                lists.push(answer.hosts.keys);
                trouble
            }
            Err(why) => Some(why),
        };
        is_current |= trouble.is_none();
        failure = failure.or(trouble);
    }
    let named = lists.first().into_iter().flatten().filter(|key| lists.iter().all(|list| list.contains(key)));
    let hosts: Vec<_> = named.copied().collect();
    if hosts.is_empty() || !is_current {
        let apart = Failure::new("The slot's hosts have no member of their cluster in common.");
        return Err(failure.unwrap_or(apart.next("take a removed host out of `service` first.")));
    }
    let (count, added, removed) = replace_hosts(path, hosts)?;
    let sentence = format!(
        "This client believes the cluster's present hosts: {count} in all, {added} new, {removed} no longer.\nNext: name them \
         in `service` of slot {}, and restart the programs.",
        slot.id
    );
    Ok(Answer::done(sentence, json!({ "hosts": count, "added": added, "removed": removed })))
}

/// Trusts the keys that an operator carried here. They cannot be learnt from a host: whoever has the old key could name
/// others.
fn trust(context: &mut Context, line: &str, force: bool) -> Outcome {
    let HostKeys(hosts) = HostKeys::parse(line.trim()).ok_or_else(|| {
        Failure::usage("This is no line of `strongroom serve host-key`, or it was cut.")
            .next("copy all of it.")
    })?;
    let (slot, path) = &enrolled_slot(context)?;
    if !force && !is_answered_by(slot, path, &hosts)? {
        return Err(Failure::new(format!(
            "No host at {} has one of these keys and knows this client. Nothing was changed.",
            slot.place()
        ))
        .next("check the line and --slot. If the host is down, or another machine answers at its address, add --force."));
    }
    let (count, added, removed) = replace_hosts(path, hosts)?;
    let sentence = format!(
        "This client trusts {count} host key(s): {added} new, {removed} removed.\nNext: restart the programs that use slot {}.",
        slot.id
    );
    Ok(Answer::done(sentence, json!({ "hosts": count, "added": added, "removed": removed })))
}

/// Whether a host with one of these keys accepts this client. The line of another token would cut the client off.
fn is_answered_by(slot: &RemoteSlot, path: &Path, hosts: &[PublicKey]) -> Result<bool, Failure> {
    let mut identity = read(path)?;
    identity.hosts = hosts.to_vec();
    let mut trial = tempfile::NamedTempFile::new_in(folder_of(path)).map_err(unwritten(path))?;
    trial.write_all(identity.text().as_bytes()).map_err(unwritten(path))?;
    let slot = RemoteSlot { identity: Some(trial.path().to_owned()), ..slot.clone() };
    Ok(hosts::ask(&slot).into_iter().any(|(_, answer)| answer.is_ok()))
}

/// The chosen slot, and the file with this client's key for it.
fn enrolled_slot(context: &mut Context) -> Result<(RemoteSlot, PathBuf), Failure> {
    let slot = context.remote_slot()?.and_then(|slot| slot.identity.clone().map(|path| (slot, path)));
    slot.ok_or_else(|| {
        Failure::new(format!("The token of slot {} is not on other hosts.", context.slot_id()))
            .next("name the slot with --slot; `strongroom slot list` shows them.")
    })
}

fn read(path: &Path) -> Result<Identity, Failure> {
    Identity::read(path).map_err(|error| Failure::new(format!("{error}.")))
}

/// Writes other host keys into the client's file. Returns how many there are, how many are new, and how many are gone.
fn replace_hosts(path: &Path, hosts: Vec<PublicKey>) -> Result<(usize, usize, usize), Failure> {
    let mut identity = read(path)?;
    let added = hosts.iter().filter(|key| !identity.hosts.contains(key)).count();
    let removed = identity.hosts.iter().filter(|key| !hosts.contains(key)).count();
    identity.hosts = hosts;
    write(path, &identity)?;
    Ok((identity.hosts.len(), added, removed))
}
