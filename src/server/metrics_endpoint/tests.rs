//! Tests that the paths do not wait for each other, and the choice of the exposition format.

use super::*;
use parking_lot::Mutex;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

/// A source whose scrapes and checks block while the test holds their locks.
#[derive(Default)]
struct BlockingSource {
    scrapes_begun: AtomicUsize,
    scrape: Mutex<()>,
    check: Mutex<()>,
}

impl MetricsSource for BlockingSource {
    fn register(&self, _: &mut Registry) -> Result<(), String> {
        self.scrapes_begun.fetch_add(1, SeqCst);
        drop(self.scrape.lock());
        Ok(())
    }

    fn readiness(&self) -> Readiness {
        drop(self.check.lock());
        Readiness::default()
    }
}

fn send(address: SocketAddr, path: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).unwrap();
    write!(stream, "GET {path} HTTP/1.0\r\n\r\n").unwrap();
    stream
}

fn receive(mut stream: TcpStream) -> (u16, String) {
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    (response[9..12].parse().unwrap(), response.split_once("\r\n\r\n").unwrap().1.to_owned())
}

#[test]
fn blocked_scrape_or_check_delays_no_other_path() {
    let (listener, source) = (TcpListener::bind("127.0.0.1:0").unwrap(), Arc::<BlockingSource>::default());
    let address = listener.local_addr().unwrap();
    start(listener, Arc::clone(&source)).unwrap();
    let get = |path| receive(send(address, path));

    let slow_scrape = source.scrape.lock();
    let scrapes = [(); 4].map(|()| send(address, "/metrics"));
    while source.scrapes_begun.load(SeqCst) == 0 {
        std::thread::yield_now();
    }
    assert_eq!([get("/health"), get("/ready")], [(200, "ok\n".into()), (200, "ready\n".into())]);
    assert_eq!(source.scrapes_begun.load(SeqCst), 1, "scrapes run one at a time");
    drop(slow_scrape);
    assert_eq!(scrapes.map(|scrape| receive(scrape).0), [200; 4]);

    let hung_disk = source.check.lock();
    let (status, body) = get("/ready");
    assert!(status == 503 && body.starts_with("unresponsive: "), "{status} {body}");
    assert_eq!([get("/health").0, get("/metrics").0], [200, 200]);
    drop(hung_disk);
    assert_eq!(get("/ready").0, 200);
}

#[test]
fn classic_format_is_only_for_scrapers_that_ask_for_nothing_newer() {
    let format = |lines: &[&'static str]| {
        Format::negotiate(&lines.iter().map(|line| (ACCEPT, HeaderValue::from_static(line))).collect())
    };
    let prometheus = "application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5,*/*;q=0.1";
    for lines in [&[][..], &["*/*"], &[";,"], &[prometheus], &["text/plain", "application/openmetrics-text"]]
    {
        assert_eq!(format(lines), Format::OpenMetrics, "{lines:?}");
    }
    for line in ["text/plain", "application/json, Text/Plain ;version=0.0.4;q=1,*/*;q=0.1"] {
        assert_eq!(format(&[line]), Format::Classic, "{line}");
    }
}
