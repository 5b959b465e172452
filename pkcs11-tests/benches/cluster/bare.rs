//! The baseline of the cluster benchmark: etcd alone, through the same client that replication uses.

use std::time::{Duration, Instant};
use strongroom_model::config::ClusterConfig;
use strongroom_replication::etcd_client::{ConditionalPut, EtcdClient};
use tokio::runtime::Runtime;

pub struct EtcdBaseline {
    runtime: Runtime,
    engine: EtcdClient,
    next: u64,
}

impl EtcdBaseline {
    pub fn connect(config: &ClusterConfig) -> EtcdBaseline {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let engine = runtime.block_on(EtcdClient::connect(config)).expect("etcd");
        EtcdBaseline { runtime, engine, next: 0 }
    }

    /// Returns a new key name as long as Strongroom's, under a prefix that no host watches.
    fn key_name(&mut self, length: usize) -> Vec<u8> {
        self.next += 1;
        // Scatters the names across the key space, like Strongroom's own key names.
        let mixed = self.next.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let key_name = format!("strongroom/bare/{mixed:016x}/");
        format!("{key_name:x<length$}").into_bytes()
    }

    /// Measures the latency of putting a new key, with the given name and value lengths.
    pub fn put(&mut self, (name, value): (usize, usize)) -> Duration {
        let key = self.key_name(name);
        let begun = Instant::now();
        self.runtime.block_on(self.engine.put(key, vec![7; value])).expect("put");
        begun.elapsed()
    }

    /// Measures how many new keys etcd stores per second, with `batch` conditional puts in each transaction, as
    /// replication sends them.
    pub fn measure_throughput(&mut self, (name, value): (usize, usize), batch: usize, time: Duration) -> f64 {
        let (begun, mut count) = (Instant::now(), 0);
        while begun.elapsed() < time {
            let put = |key| ConditionalPut { key, value: vec![7; value], since: 0 };
            let puts = (0..batch).map(|_| put(self.key_name(name))).collect();
            assert!(
                self.runtime.block_on(self.engine.compare_and_swap(puts)).expect("a transaction").is_ok()
            );
            count += batch;
        }
        count as f64 / begun.elapsed().as_secs_f64()
    }

    /// Counts the keys with this prefix.
    pub fn count(&mut self, prefix: &str) -> usize {
        let (prefix, from) = (prefix.as_bytes(), prefix.as_bytes());
        self.runtime.block_on(self.engine.get_range(prefix, from, 1, 0, 0)).expect("a range").count as usize
    }

    /// Returns the name and value lengths of the newest key with this prefix.
    pub fn size_of_newest(&mut self, prefix: &str) -> (usize, usize) {
        let found = self.runtime.block_on(self.engine.get_prefix(prefix.as_bytes())).expect("a range");
        let newest = found.kvs.last().expect("a key");
        (newest.key.len(), newest.value.len())
    }

    /// Returns the first key with this prefix.
    pub fn first_key(&mut self, prefix: &str) -> String {
        let found = self.runtime.block_on(self.engine.get_prefix(prefix.as_bytes())).expect("a range");
        String::from_utf8(found.kvs.into_iter().next().expect("a key").key).expect("a name")
    }
}
