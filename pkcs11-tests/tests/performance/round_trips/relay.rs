//! Checks the relay's counts and delays against an echo server.

use pkcs11_tests::fault_proxy::{Direction, Traffic};
use pkcs11_tests::relay::Relay;
use pkcs11_tests::wait::wait_until;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::{Duration, Instant};

fn echo(mut stream: impl Read + Write + Send + 'static) {
    std::thread::spawn(move || {
        let mut byte = [0];
        while stream.read_exact(&mut byte).and_then(|()| stream.write_all(&byte)).is_ok() {}
    });
}

fn exchange(stream: &mut (impl Read + Write)) {
    stream.write_all(&[1]).expect("a request");
    stream.read_exact(&mut [0]).expect("a response");
}

#[test]
fn the_tcp_handshake_is_counted_and_delayed_as_a_round_trip() {
    let server = TcpListener::bind("127.0.0.1:0").expect("a port");
    let relay = Relay::tcp(&server.local_addr().expect("its address").to_string());
    std::thread::spawn(move || server.incoming().flatten().for_each(echo));
    relay.set_round_trip_time(Duration::from_millis(20));
    let start = Instant::now();
    let traffic = relay.measure(|| {
        let mut stream = TcpStream::connect(&relay.address).expect("a connection");
        (0..2).for_each(|_| exchange(&mut stream));
    });
    assert!(start.elapsed() >= Duration::from_millis(60));
    let expected = Traffic {
        round_trips: 3,
        working_round_trips: 3,
        sequential_round_trips: 3,
        connections: 1,
        request_bytes: 2,
        response_bytes: 2,
    };
    assert_eq!(traffic, expected);
}

#[test]
fn overlapping_round_trips_are_one_sequential_round_trip() {
    let directory = tempfile::tempdir().expect("a directory");
    let socket = directory.path().join("socket");
    let server = UnixListener::bind(&socket).expect("a socket");
    std::thread::spawn(move || server.incoming().flatten().for_each(echo));
    let relay = Relay::unix(&socket);
    let mut streams = [(); 4].map(|()| UnixStream::connect(&relay.address).expect("a connection"));

    relay.hold(Direction::Response);
    streams.iter_mut().for_each(|stream| stream.write_all(&[1]).expect("a request"));
    wait_until("the server has responded", || relay.traffic().response_bytes == 4);
    relay.heal();
    streams.iter_mut().for_each(|stream| stream.read_exact(&mut [0]).expect("a response"));
    assert_eq!((relay.traffic().round_trips, relay.traffic().sequential_round_trips), (4, 1));

    let in_turn = relay.measure(|| streams.iter_mut().for_each(exchange));
    assert_eq!((in_turn.round_trips, in_turn.sequential_round_trips), (4, 4));
}
