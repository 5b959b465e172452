//! Dumps the replicated contents of a host's token file, for byte-for-byte comparison between hosts. A subprocess reads
//! the file, because opening and closing it in this process would release the module's POSIX locks.

use super::{TestCluster, WAIT_TIMEOUT, in_parallel};
use pkcs11_tests::role;
use rusqlite::Connection;
use std::time::Instant;

/// SQL queries for the columns that must be identical on all hosts. They leave out per-host data: the replication
/// position, the queue of unsent changes, the audit log, and the seal (how the host unlocks its token file).
const QUERIES: [&str; 3] = [
    "SELECT 'record ' || hex(id) || ' kind ' || kind || ' version ' || version || ' epoch ' || epoch || ' by ' || hex(author)
     || ' of ' || hex(owner) || ' flags ' || flags || ' element ' || hex(element) || ' body ' || hex(body)
     FROM records ORDER BY id, kind",
    "SELECT 'key ' || hex(object) || ' for ' || hex(holder) || ' is ' || hex(wrapped) FROM keys ORDER BY object, holder",
    "SELECT 'term ' || hex(term) || ' of ' || hex(object) FROM terms ORDER BY object, term",
];

/// Subprocess entry point: prints the contents of the file named by the environment variable `FILE`.
#[test]
#[ignore = "a role of the cluster's tests"]
fn role_contents() {
    let file = Connection::open(std::env::var("FILE").expect("FILE")).expect("the file");
    println!();
    for query in QUERIES {
        let mut statement = file.prepare(query).expect("a query");
        let rows = statement.query_map([], |row| row.get::<_, String>(0)).expect("rows");
        rows.for_each(|row| println!("{}", row.expect("a row")));
    }
}

impl TestCluster {
    /// Returns one line of text for each record, wrapped key and index entry in a host's token file.
    pub fn contents(&self, host: usize) -> Vec<String> {
        let output = role::command("crate::support::contents::role_contents")
            .env("FILE", self.file(host))
            .output()
            .expect("a process");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let text = String::from_utf8(output.stdout).expect("text");
        let known = |line: &&str| ["record ", "key ", "term "].iter().any(|kind| line.starts_with(kind));
        text.lines().filter(known).map(str::to_owned).collect()
    }

    /// Asserts that these hosts hold identical records, and that etcd has each of them.
    pub fn assert_identical_records(&self, members: &[usize]) {
        let mine = self.wait_for_identical_files(members);
        // List etcd's keys once, instead of querying for each record. Each query starts etcdctl and logs in, and a
        // stress test leaves thousands of records.
        let prefix = self.etcd_prefix();
        let etcd_keys: std::collections::BTreeSet<String> = self.etcd.keys(&prefix).into_iter().collect();
        let ids = mine.iter().filter_map(|line| line.strip_prefix("record ")?.split_once(" kind "));
        for (id, _) in ids {
            let id = id.to_lowercase();
            let id = [&id[..8], &id[8..12], &id[12..16], &id[16..20], &id[20..]].join("-");
            let candidates = ["m", "r", "e"].map(|directory| format!("{prefix}{directory}/{id}"));
            assert!(candidates.iter().any(|candidate| etcd_keys.contains(candidate)), "etcd lacks {id}");
        }
    }

    /// Waits until the files of these hosts have identical contents, and returns them. The wait is needed because a
    /// host's reported status can lag behind its last change.
    fn wait_for_identical_files(&self, members: &[usize]) -> Vec<String> {
        let since = Instant::now();
        loop {
            let mut all = in_parallel(members, |host| self.contents(host));
            assert!(all[0].len() > 5, "{:?}", all[0]);
            let apart = all.iter().position(|other| *other != all[0]);
            let Some(host) = apart else { return all.swap_remove(0) };
            if since.elapsed() > WAIT_TIMEOUT {
                let differs = all[0].iter().zip(&all[host]).find(|(one, two)| one != two);
                panic!("{} lines, {} of host {}: {differs:?}", all[0].len(), all[host].len(), members[host]);
            }
        }
    }
}
