//! The options and steps that `cluster create`, `join`, `migrate` and `start` share.

use crate::context::Context;
use crate::output::{Failure, take_rendered_notices};
use crate::progress::Progress;
use std::net::SocketAddr;
use std::path::PathBuf;
use strongroom_base::warning::print_stderr;
use strongroom_daemon::setup::{HostOptions, HostSetup, Started, parse_advertised_address};
use strongroom_model::config::{Address, parse_listen_address};

#[derive(clap::Args, Clone)]
pub(crate) struct HostArguments {
    /// Where other hosts and clients connect [default: as the configuration says, or port 9466 with IPv6 and IPv4].
    #[arg(long, value_name = "ADDRESS", value_parser = parse_listen_address)]
    listen: Option<SocketAddr>,
    /// The address at which they reach this host [default: the address of --listen, or this host's name with its port].
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_advertised_address)]
    advertise: Option<Address>,
    /// The etcd program to run [default: the one that is installed with Strongroom].
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// Run etcd without Landlock, on a kernel that lacks it. etcd can then read the token and its seal key.
    #[arg(long)]
    allow_unconfined_etcd: bool,
    /// Set the host up, but do not start its service.
    #[arg(long)]
    no_start: bool,
    /// End by becoming the service, as a container's entry point. On a host that is set up, do only that.
    #[arg(long, conflicts_with = "no_start")]
    pub(super) foreground: bool,
}

impl HostArguments {
    pub(crate) fn is_given(&self) -> bool {
        let HostArguments { listen, advertise, etcd, allow_unconfined_etcd, no_start, foreground } = self;
        listen.is_some()
            || advertise.is_some()
            || etcd.is_some()
            || *allow_unconfined_etcd
            || *no_start
            || *foreground
    }

    pub(super) fn options(&self) -> HostOptions {
        let HostArguments { listen, advertise, etcd, allow_unconfined_etcd, no_start, foreground } =
            self.clone();
        HostOptions {
            listen,
            advertise,
            etcd,
            allow_unconfined_etcd,
            no_start,
            foreground,
            ..HostOptions::default()
        }
    }
}

pub(super) fn prepare(context: &mut Context, options: &HostOptions) -> Result<HostSetup, Failure> {
    if context.interactive {
        return Err(Failure::usage("This command starts a service, which interactive mode cannot do.")
            .hint("run it from the shell."));
    }
    if options.foreground {
        strongroom_daemon::signals::allow_termination_of_first_process();
    }
    if !options.defers_passwords {
        context.options.identity.read_password_files_now()?;
    }
    HostSetup::prepare(context.options.config.clone().as_deref(), context.slot_id(), options, |config| {
        context.set_config(config);
        context.slot()
    })
}

pub(super) fn launch(context: &mut Context, host: &mut HostSetup) -> Result<Started, Failure> {
    host.launch(|| {
        context.close();
        take_rendered_notices()
            .iter()
            .for_each(|notice| print_stderr(format_args!("strongroom: {notice}\n")));
    })
}

pub(super) fn wait_until_fresh(context: &mut Context, host: &HostSetup) -> Result<(), Failure> {
    let (token, mut progress) = (context.require_ready_token()?, Progress::new("records"));
    let waited = host.wait_until_fresh(token, |done, all| progress.update(done, all));
    progress.finish();
    waited
}

/// Starts or restarts the service, and waits until the host is in sync.
pub(super) fn start(context: &mut Context, host: &mut HostSetup) -> Result<Started, Failure> {
    let started = launch(context, host)?;
    if started.is_running() {
        wait_until_fresh(context, host)?;
    }
    Ok(started)
}
