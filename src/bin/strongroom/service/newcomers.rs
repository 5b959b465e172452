//! Connections that have not shown yet whose they are. One address gets a share of them, so that it leaves room for others.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::{Duration, Instant};

const MOST: usize = 10_000;
const SHARE: usize = MOST / 4;
/// The least time between two lines in the log.
const PAUSE: Duration = Duration::from_secs(60);

#[derive(Default)]
struct Present {
    all: usize,
    by_address: HashMap<IpAddr, usize>,
    complained: Option<Instant>,
}

#[derive(Default)]
pub struct Newcomers(Mutex<Present>);

/// One such connection, until this is dropped.
pub struct Newcomer<'a> {
    all: &'a Newcomers,
    address: IpAddr,
}

/// The address. Of an IPv6 address its /64, because providers give their customers that many.
fn of(client: IpAddr) -> IpAddr {
    match client.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

impl Newcomers {
    /// `None`: this address has its share, or all together have.
    pub fn admit(&self, client: IpAddr) -> Option<Newcomer<'_>> {
        let address = of(client);
        let mut present = self.0.lock();
        let count = present.by_address.get(&address).copied().unwrap_or_default();
        if count < SHARE && present.all < MOST {
            present.by_address.insert(address, count + 1);
            present.all += 1;
            return Some(Newcomer { all: self, address });
        }
        if present.complained.is_none_or(|at| at.elapsed() > PAUSE) {
            present.complained = Some(Instant::now());
            log::warn!(
                "{address} was turned away: {} connections are not authenticated, {count} of them its own",
                present.all
            );
        }
        None
    }
}

impl Drop for Newcomer<'_> {
    fn drop(&mut self) {
        let mut present = self.all.0.lock();
        present.all -= 1;
        if let Some(count) = present.by_address.get_mut(&self.address) {
            *count -= 1;
            if *count == 0 {
                present.by_address.remove(&self.address);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_that_has_its_share_leaves_room_for_others() {
        let newcomers = Newcomers::default();
        let comes = |address: &str| newcomers.admit(address.parse().unwrap());
        for (full, same, other) in [
            ("192.0.2.1", "::ffff:192.0.2.1", "192.0.2.2"),
            ("2001:db8::1", "2001:db8::2:0:0:1", "2001:db8:0:1::1"),
        ] {
            let mut all: Vec<_> = (0..SHARE).map(|_| comes(full).unwrap()).collect();
            assert!(comes(full).is_none() && comes(same).is_none() && comes(other).is_some());
            all.pop();
            assert!(comes(same).is_some());
        }
        assert!(newcomers.0.lock().by_address.is_empty());
    }
}
