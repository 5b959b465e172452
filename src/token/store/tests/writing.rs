//! Tests of group commit and of fairness between writers.

use super::*;

/// The first writer holds the lock until four others are queued. Two of those succeed, one fails and one panics. All
/// successful writes share one commit.
#[test]
fn queued_writers_share_one_commit() {
    let (_directory, config, store) = create_test_store();
    let other = Store::open(&config).unwrap();
    let all_wait = || {
        while store.waiting_writers.load(Ordering::SeqCst) < 4 {
            std::thread::yield_now();
        }
    };
    std::thread::scope(|scope| {
        let first = scope.spawn(|| {
            store.write(|change| {
                all_wait();
                put_text_record_in_transaction(change, 1, 1, "text")
            })
        });
        while store.writer.try_lock().is_some() {
            std::thread::yield_now();
        }
        let good = [2, 3].map(|id| {
            let store = &store;
            let other = &other;
            scope.spawn(move || {
                store.write(|change| {
                    let seen =
                        std::thread::scope(|scope| scope.spawn(|| read_text(other, 1)).join().unwrap());
                    assert_eq!(seen, Ok(None), "nobody has seen the first one's yet");
                    put_text_record_in_transaction(change, id, 1, "text")
                })
            })
        });
        let fails = scope.spawn(|| {
            store.write(|change| {
                put_text_record_in_transaction(change, 4, 1, "text").and(Err::<(), _>(Error::FunctionFailed))
            })
        });
        let panics = scope.spawn(|| {
            store.write(|change| -> Result<()> {
                put_text_record_in_transaction(change, 5, 1, "text")?;
                panic!("on purpose")
            })
        });
        assert_eq!(fails.join().unwrap(), Err(Error::FunctionFailed));
        assert!(panics.join().is_err());
        assert_eq!(first.join().unwrap(), Ok(()));
        good.into_iter().for_each(|one| assert_eq!(one.join().unwrap(), Ok(())));
    });
    let there = [1, 2, 3, 4, 5].map(|id| read_text(&other, id).unwrap().is_some());
    assert_eq!(there, [true, true, true, false, false]);
    assert!(other.verify().unwrap().faults.is_empty());
    put_text_record(&store, 6, 1, "and one goes on").unwrap();
}

/// A process that writes continuously must not starve other writers. With SQLite's default backoff, the busy process
/// would commit thousands of times before another got the write lock.
#[test]
fn continuous_writer_does_not_starve_others() {
    let (_directory, config, store) = create_test_store();
    let (other, stop, commits) = (Store::open(&config).unwrap(), AtomicBool::new(false), AtomicU32::new(0));
    let mut meanwhile: Vec<u32> = std::thread::scope(|scope| {
        scope.spawn(|| {
            for version in 1.. {
                if stop.load(Ordering::Relaxed) {
                    break;
                }
                put_text_record(&store, 1, version, "again").unwrap();
                commits.fetch_add(1, Ordering::Relaxed);
            }
        });
        let turns = (2..60).map(|id| {
            let before = commits.load(Ordering::Relaxed);
            put_text_record(&other, id, 1, "text").unwrap();
            commits.load(Ordering::Relaxed) - before
        });
        let turns = turns.collect();
        stop.store(true, Ordering::Relaxed);
        turns
    });
    meanwhile.sort_unstable();
    // Use the median, because the scheduler occasionally delays a thread.
    let median = meanwhile[meanwhile.len() / 2];
    println!("commits of the busy one during a turn: {meanwhile:?}");
    assert!(median < 100, "{meanwhile:?}");
}
