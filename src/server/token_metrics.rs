//! The metrics about each token's contents: users, objects, rotations, two-person control, backups and expiry.
//!
//! A scrape must stay cheap however large the token and its backups are. Two threads therefore keep running totals and
//! check the backup files, and a scrape only applies the changes of the last moment.

mod backups;
mod inventory;

use crate::Server;
use backups::BackupMonitor;
use inventory::{CLASS_NAMES, Inventory};
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use strongroom_base::error::{Error, Result};
use strongroom_base::time::unix_seconds;
use strongroom_model::token::Role;
use strongroom_token::Token;

/// How often the threads look for changes. The change log must not overflow in this time, or all objects are read again.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a thread pauses after an error, so that a lasting fault does not flood the log.
const RETRY_INTERVAL: Duration = Duration::from_secs(15);

const ROLE_NAMES: [(Role, &str); 3] =
    [(Role::Officer, "officer"), (Role::User, "user"), (Role::Auditor, "auditor")];

/// The source of the metrics whose names begin with `token_`.
pub(crate) struct TokenMetrics(Arc<[MonitoredToken]>);

struct MonitoredToken {
    token: &'static Token,
    inventory: Mutex<Inventory>,
    backups: BackupMonitor,
}

impl TokenMetrics {
    /// Starts monitoring the server's tokens, until the process ends.
    pub(crate) fn start(server: &'static Server) -> std::io::Result<TokenMetrics> {
        let monitor =
            |token| MonitoredToken { token, inventory: Mutex::default(), backups: BackupMonitor::default() };
        let metrics = TokenMetrics(server.tokens().iter().map(monitor).collect());
        metrics.spawn_poller("inventory", MonitoredToken::catch_up)?;
        // The backup directory may be on a slow or hung network file system, which must not delay anything else.
        metrics.spawn_poller("backup-monitor", |monitored| monitored.backups.refresh(monitored.token))?;
        Ok(metrics)
    }

    fn spawn_poller(&self, name: &str, poll: fn(&MonitoredToken) -> Result<()>) -> std::io::Result<()> {
        let tokens = Arc::clone(&self.0);
        let thread_main = move || {
            let mut retry_at = vec![Instant::now(); tokens.len()];
            loop {
                for (monitored, retry_at) in tokens.iter().zip(&mut retry_at) {
                    if monitored.token.is_file_open()
                        && Instant::now() >= *retry_at
                        && poll(monitored).inspect_err(Error::log).is_err()
                    {
                        *retry_at = Instant::now() + RETRY_INTERVAL;
                    }
                }
                std::thread::sleep(POLL_INTERVAL);
            }
        };
        std::thread::Builder::new().name(name.into()).spawn(thread_main).map(drop)
    }

    /// Adds the current metrics. A value that cannot be read is left out.
    pub(crate) fn register(&self, registry: &mut Registry) {
        let (gauges, now) = (Gauges::default(), SystemTime::now());
        for monitored in self.0.iter() {
            let is_up = monitored.token.check_opens().is_ok();
            monitored.set(&gauges.up, None, is_up.into());
            for (part, is_damaged) in monitored.token.known_damage().parts() {
                monitored.set(&gauges.damaged, Some(("part", part)), is_damaged.into());
            }
            if is_up {
                // Each part is useful without the others.
                let _ = monitored.measure_inventory(&gauges, now).inspect_err(Error::log);
                let _ = monitored.measure_approvals(&gauges).inspect_err(Error::log);
                let _ = monitored.measure_clients(&gauges, now).inspect_err(Error::log);
                let _ = monitored.measure_backups(&gauges, now).inspect_err(Error::log);
            }
        }
        gauges.register(registry.sub_registry_with_prefix("token"));
    }

    /// Adds the metrics of a slot that has no token yet.
    pub(crate) fn register_missing(registry: &mut Registry, slot: u64) {
        let gauges = Gauges::default();
        gauges.up.get_or_create(&vec![("slot", slot.to_string())]).set(0);
        gauges.register(registry.sub_registry_with_prefix("token"));
    }
}

impl MonitoredToken {
    fn catch_up(&self) -> Result<()> {
        let mut inventory = self.inventory.lock();
        while !inventory.advance(self.token)? {
            // Let a waiting scrape in.
            MutexGuard::bump(&mut inventory);
        }
        Ok(())
    }

    fn set(&self, family: &GaugeFamily, label: Option<(&'static str, &str)>, value: u64) {
        let slot = ("slot", self.token.config().id.to_string());
        let labels = std::iter::once(slot).chain(label.map(|(name, value)| (name, value.to_owned())));
        family.get_or_create(&labels.collect()).set(value.try_into().unwrap_or(i64::MAX));
    }

    fn set_expiry(&self, gauges: &Gauges, kind: &str, end: Option<u64>) {
        end.inspect(|end| self.set(&gauges.next_expiry, Some(("kind", kind)), *end));
    }

    fn measure_inventory(&self, gauges: &Gauges, now: SystemTime) -> Result<()> {
        let mut inventory = self.inventory.lock();
        inventory.advance(self.token)?;
        if let Some(totals) = inventory.totals() {
            for (class, name) in CLASS_NAMES {
                self.set(&gauges.objects, Some(("class", name)), totals.object_count(class));
            }
            self.set(&gauges.pending_rotations, None, totals.pending_rotations());
            self.set_expiry(gauges, "certificate", totals.next_certificate_expiry(unix_seconds(now)));
            self.set_expiry(gauges, "key", totals.next_key_expiry());
        }
        let users = inventory.users(self.token)?;
        for (role, name) in ROLE_NAMES {
            let with_role = users.iter().filter(|user| user.role == role);
            self.set(&gauges.users, Some(("role", name)), with_role.clone().count() as u64);
            let locked = with_role.filter(|user| user.locked);
            self.set(&gauges.locked_users, Some(("role", name)), locked.count() as u64);
        }
        Ok(())
    }

    fn measure_approvals(&self, gauges: &Gauges) -> Result<()> {
        self.set(&gauges.open_keys, None, self.token.open_key_count() as u64);
        self.set(&gauges.emergency_commands, None, self.token.emergency_count()?);
        self.set(&gauges.pending_requests, None, self.token.pending_requests()?.len() as u64);
        Ok(())
    }

    fn measure_clients(&self, gauges: &Gauges, now: SystemTime) -> Result<()> {
        let enrolled =
            self.token.intact_clients()?.into_iter().filter(|client| client.invited_until.is_none());
        let ends = enrolled.filter_map(|client| client.enrolment().end_of_access(unix_seconds(now)));
        self.set_expiry(gauges, "client", ends.min());
        Ok(())
    }

    fn measure_backups(&self, gauges: &Gauges, now: SystemTime) -> Result<()> {
        let schedule = self.token.backup_schedule()?;
        if let Some(schedule) = &schedule {
            self.set(&gauges.backup_interval, None, schedule.interval().as_secs());
        }
        if let Some(last) = self.backups.last_good_backup(self.token, schedule.as_ref(), now)? {
            self.set(&gauges.last_backup, None, unix_seconds(last));
        }
        Ok(())
    }
}

type GaugeFamily = Family<Vec<(&'static str, String)>, Gauge>;

/// The values of one scrape.
#[derive(Default)]
struct Gauges {
    up: GaugeFamily,
    damaged: GaugeFamily,
    users: GaugeFamily,
    locked_users: GaugeFamily,
    objects: GaugeFamily,
    pending_rotations: GaugeFamily,
    open_keys: GaugeFamily,
    pending_requests: GaugeFamily,
    emergency_commands: GaugeFamily,
    last_backup: GaugeFamily,
    backup_interval: GaugeFamily,
    next_expiry: GaugeFamily,
}

impl Gauges {
    fn register(self, token: &mut Registry) {
        token.register("up", "Whether the token opens", self.up);
        token.register(
            "damaged",
            "Whether this part of the token's file is known to be damaged",
            self.damaged,
        );
        token.register("users", "Users of the token", self.users);
        token.register(
            "locked_users",
            "Users who were locked by wrong passwords or by an officer",
            self.locked_users,
        );
        token.register("objects", "Token objects of all users", self.objects);
        token.register("pending_rotations", "Keys that have a pending version", self.pending_rotations);
        token.register("open_keys", "Keys that approvers have opened at this host", self.open_keys);
        token.register(
            "pending_requests",
            "Requests for approval that this host holds",
            self.pending_requests,
        );
        token.register(
            "emergency_commands",
            "How often an officer has bypassed approval, at any host",
            self.emergency_commands,
        );
        for (name, help, family) in [
            (
                "last_backup_timestamp",
                "Time of the last good backup, or 0 if there is none",
                self.last_backup,
            ),
            ("backup_interval", "Time between scheduled backups", self.backup_interval),
            (
                "next_expiry_timestamp",
                "Earliest time at which an item expires or has expired",
                self.next_expiry,
            ),
        ] {
            token.register_with_unit(name, help, Unit::Seconds, family);
        }
    }
}
