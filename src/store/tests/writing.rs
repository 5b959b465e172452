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

/// The other store stands for another process. It would give up on a stopped writer after ten seconds.
#[test]
fn writer_waits_for_a_long_transaction_that_makes_progress() {
    let (_directory, config, store) = create_test_store();
    let other = Store::open(&config).unwrap();
    other.write(|change| put_text_record_in_transaction(change, 1, 1, "text")).unwrap();
    std::thread::scope(|scope| {
        let waiter = store.write(|change| {
            let waiter =
                scope.spawn(|| other.write(|change| put_text_record_in_transaction(change, 2, 1, "text")));
            let started = std::time::Instant::now();
            for number in (1u128 << 64..).take_while(|_| started.elapsed() < Duration::from_secs(12)) {
                change.remove(RecordKind::Object, Id(number.to_le_bytes()))?;
                if number % 512 == 0 {
                    std::thread::sleep(Duration::from_millis(400));
                }
            }
            Ok(waiter)
        });
        assert_eq!(waiter.unwrap().join().unwrap(), Ok(()));
    });
}

/// A deletion truncates the WAL, which then begins again.
#[test]
fn data_version_changes_with_every_commit() {
    let (_directory, config, store) = create_test_store();
    let (other, mut seen) = (Store::open(&config).unwrap(), std::collections::HashSet::new());
    for round in 0..24 {
        let writer = if round % 3 == 0 { &store } else { &other };
        let written = writer.write(|change| match round % 2 {
            0 => put_text_record_in_transaction(change, 1, 1, "text"),
            _ => change.remove(RecordKind::Object, Id([1; 16])),
        });
        assert_eq!((written, read_text(&store, 1).unwrap().is_some()), (Ok(()), round % 2 == 0));
        let version = store.data_version().unwrap();
        assert!(seen.insert(version) && store.data_version() == Ok(version), "round {round}");
    }
}

#[test]
fn change_log_is_pruned_but_keeps_ten_thousand_entries() {
    let (_directory, _config, store) = create_test_store();
    let mut ids = (1..12_000u128).map(|number| Id(number.to_le_bytes()));
    store.write(|change| ids.try_for_each(|id| change.remove(RecordKind::Object, id))).unwrap();
    let newest = store.changes_since(u64::MAX).unwrap().upto;
    assert_eq!(store.changes_since(newest - 10_000).unwrap().records.len(), 10_000);
    assert!(store.changes_since(newest - 11_000).unwrap().reset);
}
