//! Tests that `strongroom kms serve` keeps serving KMS while other clients are idle, slow or send malformed data.

use pkcs11_tests::kms::key_store::KeyStore;
use pkcs11_tests::kms::{Connection, Proxy, Request};
use pkcs11_tests::service::{is_memory_readable, unprivileged_command};
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

/// Checks that the request succeeds, both on an existing connection and on a new one.
fn assert_serves(proxy: &Proxy, kms: &mut Connection, request: &Request) {
    kms.request(request).expect_ok();
    proxy.connect().request(request).expect_ok();
}

/// Waits until the XKS proxy closes a stalled connection, which it does after a 10-second timeout.
fn wait_until_closed(stream: &mut TcpStream) {
    stream.set_read_timeout(Some(Duration::from_secs(30))).expect("a limit");
    let end = std::io::copy(stream, &mut std::io::sink());
    let is_over = end.as_ref().map_or_else(|error| error.kind() == ErrorKind::ConnectionReset, |_| true);
    assert!(is_over, "{end:?}");
}

/// Raises the limit on open files, for this process and the service: each end of a connection needs a descriptor.
fn raise_open_file_limit() {
    let limit = libc::rlimit { rlim_cur: 16_384, rlim_max: 16_384 };
    // SAFETY: only sets a resource limit of this process, which its children inherit.
    let raised = unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &limit) };
    assert_eq!(raised, 0, "this test needs 16384 open files");
}

/// An eighth of `memory_mib` allows 128 unauthenticated connections. Further ones evict the oldest.
/// Threat model, "AWS KMS": network access to the port, and nothing else
#[test]
fn unauthenticated_connections_are_capped() {
    let fixture = KeyStore::new();
    fixture.configure("[service]\nmemory_mib = 256\n");
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    kms.request(&fixture.pay.health()).expect_ok();
    let idle: Vec<_> = (0..400).map(|_| TcpStream::connect(proxy.address).expect("a connection")).collect();
    assert_serves(&proxy, &mut kms, &fixture.pay.health());
    let is_open = |stream: &&TcpStream| {
        let peeked = stream.set_nonblocking(true).and_then(|()| stream.peek(&mut [0]));
        peeked.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    };
    let open = idle.iter().filter(is_open).count();
    assert!((1..=128).contains(&open), "{open} connections");
}

#[test]
fn the_proxy_is_not_dumpable() {
    let fixture = KeyStore::new();
    let default_command = fixture.command(&[]);
    let mut command = unprivileged_command(default_command.get_program());
    command.args(default_command.get_args()).current_dir(fixture.vault.directory());
    command.envs(default_command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let proxy = Proxy::start(command, &fixture.certificates);
    proxy.connect().request(&fixture.pay.health()).expect_ok();
    assert!(!is_memory_readable(proxy.pid()));
}

#[test]
fn a_thousand_idle_connections_do_not_block_requests() {
    raise_open_file_limit();
    let fixture = KeyStore::new();
    let proxy = fixture.serve();
    let (caller, request) = (proxy.connector(), fixture.pay.encrypt("orders", b"a data key", None));
    let used = || {
        let mut kms = caller.connect().expect("a connection");
        // A connection that has sent no signed request is closed after ten seconds.
        kms.request(&request).expect_ok();
        kms
    };
    let mut kms = used();
    let mut idle: Vec<_> = (0..1000).map(|_| used()).collect();
    let _silent: Vec<_> =
        (0..1000).map(|_| TcpStream::connect(proxy.address).expect("a connection")).collect();
    assert_serves(&proxy, &mut kms, &request);
    idle.iter_mut().step_by(100).for_each(|kms| drop(kms.request(&request).expect_ok()));
}

#[test]
fn slow_and_endless_requests_are_disconnected() {
    let fixture = KeyStore::new();
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    let request = fixture.pay.encrypt("orders", b"a data key", None);
    let bytes = request.bytes(&kms.host);
    let head = bytes.windows(4).position(|end| end == b"\r\n\r\n").expect("a head") + 4;
    let endless = [&bytes[..head - 2], b"x-endless: "].concat();
    let huge =
        String::from_utf8_lossy(&bytes[..head]).replace("content-length: ", "content-length: 99999999");
    let chunked = String::from_utf8_lossy(&bytes[..head])
        .replace("content-length: ", "transfer-encoding: chunked\r\nx-length: ");
    let (mut idle, mut slow) = (proxy.connect(), Vec::new());
    idle.request(&request).expect_ok();
    for begin in [&bytes[..0], &bytes[..10], &bytes[..head], &bytes[..bytes.len() - 1]] {
        let mut stream = proxy.connect();
        stream.send(begin).expect("send the request");
        slow.push(stream);
    }
    for (begin, piece) in [
        (&endless[..], &[b'x'; 16_384][..]),
        (huge.as_bytes(), &[b' '; 16_384]),
        (chunked.as_bytes(), &[b"4000\r\n", &[b' '; 16_384][..], b"\r\n"].concat()),
    ] {
        let mut stream = proxy.connect();
        // The service may reject the request at any chunk, but must do so within 64 MiB.
        let end = (0..4096).find_map(|at| stream.send(if at == 0 { begin } else { piece }).err());
        assert!(
            end.is_some(),
            "the proxy accepted an endless request: {}",
            String::from_utf8_lossy(&begin[..40])
        );
        assert_serves(&proxy, &mut kms, &request);
    }
    for mut stream in slow {
        wait_until_closed(&mut stream.stream.sock);
    }
    // KMS reuses its connections, so an idle one has a longer timeout.
    idle.request(&fixture.pay.health()).expect_ok();
}

#[test]
fn non_tls_traffic_is_disconnected() {
    let fixture = KeyStore::new();
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    let request = fixture.pay.encrypt("orders", b"a data key", None);
    let plain = request.bytes(&kms.host);
    let noise: [&[u8]; 5] = [b"", &plain, &[0; 4096], &[0x16, 3, 1, 0xff, 0xff, 1], &[0xff; 65_536]];
    let mut waiting = Vec::new();
    for bytes in noise {
        let mut stream = TcpStream::connect(proxy.address).expect("a connection");
        // The service may close the connection before it has read everything.
        let _ = stream.write_all(bytes);
        let mut response = [0; 64];
        stream.set_nonblocking(true).expect("a socket");
        let length = stream.read(&mut response).unwrap_or(0);
        assert!(!response[..length].starts_with(b"HTTP/1.1 200"));
        stream.set_nonblocking(false).expect("a socket");
        waiting.push(stream);
        assert_serves(&proxy, &mut kms, &request);
    }
    waiting.iter_mut().for_each(wait_until_closed);
    assert_serves(&proxy, &mut kms, &request);
}
