//! Slots whose tokens are at a service: whether this account reaches them.

use super::Finding;
use crate::context::unreached;
use crate::hosts;
use crate::output::Failure;
use strongroom::config::RemoteSlot;
use strongroom::service::command::{Session, Unreached};

pub fn service(slot: &RemoteSlot) -> Vec<Finding> {
    if slot.is_at_hosts() { at_hosts(slot) } else { vec![at_socket(slot)] }
}

/// Programs work as long as one host answers.
fn at_hosts(slot: &RemoteSlot) -> Vec<Finding> {
    let answers = hosts::ask(slot);
    let one_answers = answers.iter().any(|(_, answer)| answer.is_ok());
    let finding = |(address, answer): (_, Result<hosts::Answering, Failure>)| {
        let name = format!("slot {}: {address}", slot.id);
        match answer.and_then(|host| host.trouble().map_or(Ok(host), Err)).map_err(|why| why.words()) {
            Ok(host) => Finding::ok(name, format!("answers in {:.2} ms", host.milliseconds())),
            Err((found, next)) if one_answers => Finding::look(name, found, next),
            Err((found, next)) => Finding::wrong(name, found, next),
        }
    };
    answers.into_iter().map(finding).collect()
}

fn at_socket(slot: &RemoteSlot) -> Finding {
    let name = format!("slot {}: service", slot.id);
    match Session::far(slot) {
        // Programs can use a service that does not know the command.
        Ok(_) | Err(Unreached::Older) => Finding::ok(name, format!("answers at {}", slot.place())),
        Err(why) => {
            let (found, next) = unreached(slot, &why).words();
            Finding::wrong(name, found, next)
        }
    }
}

/// Programs that may connect to this host's service, and could also reach its tokens' files.
#[cfg(unix)]
pub fn walls(config: &strongroom::config::Config) -> Vec<Finding> {
    use crate::serve::walls::{self, Breach};
    let breaches = walls::breaches(config).into_iter();
    let found = |breach: &Breach| format!("programs that may connect can write to {}, too", breach.path);
    breaches.map(|breach| Finding::wrong("service", found(&breach), format!("{}.", breach.mend()))).collect()
}
