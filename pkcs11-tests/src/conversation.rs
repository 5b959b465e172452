//! Plays the client's part of a recorded conversation at a live host, and compares the host's responses with the
//! recorded ones. `conversations/README.md` describes the notation.
//!
//! Nothing here uses the product's encoders, so a change to both ends of a protocol cannot go unnoticed.

pub mod cbor;
mod connection;
pub mod native;
pub mod pattern;

use crate::cli::{self, RunCommand};
use crate::wait::WAIT_TIMEOUT;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use connection::Connection;
use hmac::{Hmac, KeyInit, Mac};
use pattern::{Variables, from_bytes, to_bytes};
use serde_json::{Value, json};
use std::io::Write;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The error says how a response differs from the recording, or why there is none.
pub type Outcome<T = ()> = Result<T, Box<dyn std::error::Error>>;

const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The length of an application's credential in the greeting, in bytes.
const CREDENTIAL_LENGTH: usize = 24;
const CHANGE_NOTICE: [u8; 8] = [0xff; 8];

/// Returns the file or directory `conversations/VERSION/NAME` of each release that has one.
pub fn find_recordings(name: &str) -> Vec<PathBuf> {
    let releases = sorted_entries(&Path::new(env!("CARGO_MANIFEST_DIR")).join("conversations"));
    let found: Vec<_> = releases.iter().map(|path| path.join(name)).filter(|path| path.exists()).collect();
    assert!(!found.is_empty(), "no release has conversations/VERSION/{name}");
    found
}

fn sorted_entries(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).expect("a directory");
    let mut paths: Vec<_> = entries.map(|entry| entry.expect("an entry").path()).collect();
    paths.sort();
    paths
}

/// A client of one running host. Its variables and its connections last from one conversation to the next.
pub struct Player {
    config: PathBuf,
    socket: PathBuf,
    pub variables: Variables,
    /// The last one is in use. The others stay open, and so do their applications.
    connections: Vec<Connection>,
    /// The proof key of the latest invitation to join.
    proof_key: Vec<u8>,
}

impl Player {
    /// Takes the host's configuration file, its Unix socket, and its `IP:PORT`.
    pub fn new(config: &Path, socket: &Path, address: &str) -> Player {
        let mut variables = Variables::default();
        variables.set("address", address);
        variables.set("socket", socket.to_str().expect("a path"));
        variables.set("tests", env!("CARGO_MANIFEST_DIR"));
        variables.set("public_key", connection::PUBLIC_KEY);
        let (config, socket) = (config.to_owned(), socket.to_owned());
        Player { config, socket, variables, connections: Vec::new(), proof_key: Vec::new() }
    }

    /// Plays the files of a directory in the order of their names. With `SNAPSHOTS=overwrite`, records the responses
    /// to their `?` lines.
    pub fn play_directory(&mut self, directory: &Path) {
        for file in sorted_entries(directory) {
            println!("{}", file.display());
            let text = std::fs::read_to_string(&file).expect("a conversation");
            let completed = self.play(&text);
            if completed != text {
                let may_write = std::env::var_os("SNAPSHOTS").is_some_and(|word| word == "overwrite");
                assert!(may_write, "{} lacks responses: set SNAPSHOTS=overwrite", file.display());
                std::fs::write(&file, completed).expect("write the conversation");
            }
        }
    }

    /// Plays a conversation, and panics at the first difference. Returns the text with its `?` lines completed.
    pub fn play(&mut self, text: &str) -> String {
        text.split_inclusive("\n\n").map(|paragraph| self.play_paragraph(paragraph)).collect()
    }

    /// Reads the response to a call of the library's protocol, and skips the change notice in front of it.
    pub fn receive_result(&mut self) -> Outcome<Value> {
        loop {
            let message = self.connection().read_frame()?;
            if !message.starts_with(&CHANGE_NOTICE) {
                return Ok(native::decode_result(&message));
            }
        }
    }

    fn play_paragraph(&mut self, paragraph: &str) -> String {
        let may_repeat = paragraph.lines().any(|line| line.trim() == "eventually");
        let (since, variables, connections) =
            (Instant::now(), self.variables.clone(), self.connections.len());
        loop {
            let play = |line: &str| match self.play_line(line.trim()) {
                Ok(completed) => Ok(completed.unwrap_or_else(|| line.to_owned())),
                Err(error) => Err(format!("{}\n{error}\nin this paragraph:\n{paragraph}", line.trim())),
            };
            match paragraph.split_inclusive('\n').map(play).collect::<Result<String, _>>() {
                Ok(completed) => return completed,
                Err(error) => assert!(may_repeat && since.elapsed() < WAIT_TIMEOUT, "{error}"),
            }
            self.variables = variables.clone();
            self.connections.truncate(connections);
            std::thread::sleep(RETRY_INTERVAL);
        }
    }

    /// Returns the line that replaces a `?` line.
    fn play_line(&mut self, line: &str) -> Outcome<Option<String>> {
        let (verb, rest) = line.split_once(' ').unwrap_or((line, ""));
        let (kind, json) = rest.split_once(' ').unwrap_or((rest, "{}"));
        let value = || serde_json::from_str::<Value>(json);
        match verb {
            "" | "#" | "eventually" => {}
            "run" => self.run(rest)?,
            "connect" => self.connect(kind, &self.variables.expand(&value()?))?,
            "prove" => self.compute_join_proofs()?,
            ">" => self.send(kind, &self.variables.expand(&value()?))?,
            "<" | "?" => {
                let expected = value()?;
                let response = self.receive(kind, &expected)?;
                // A `?` without a pattern takes any response.
                if verb == "<" || json != "{}" {
                    let compared = self.variables.compare(&expected, &response);
                    compared.map_err(|error| {
                        format!("{error}\nin the response {}", pattern::record(&response))
                    })?;
                }
                return Ok(
                    (verb == "?").then(|| format!("< {kind} {}\n", pattern::complete(&expected, &response)))
                );
            }
            _ => panic!("unknown notation: {line}"),
        }
        Ok(None)
    }

    /// Runs `strongroom` at the host. If it prints an invitation, sets the variables that redeem it.
    fn run(&mut self, line: &str) -> Outcome {
        let arguments: Vec<_> = line.split(' ').map(|word| self.variables.interpolate(word)).collect();
        let output = cli::strongroom(&self.config, &arguments).arg("--json").run();
        if !output.status.success() {
            return Err(cli::combined_output(&output).into());
        }
        let output: Value = serde_json::from_slice(&output.stdout)?;
        let Some(line) = output["data"]["line"].as_str() else { return Ok(()) };
        let secret = line.rsplit('/').next().unwrap_or_default();
        if line.starts_with("join:") {
            let code = to_bytes(&json!(format!("0x{}", &secret[..32])));
            let derive = |info: &[u8]| hmac(&hmac(&[0; 32], &code), &[info, &[1]].concat());
            self.variables.set("invitation", from_bytes(&derive(b"strongroom invitation id")[..16]));
            self.proof_key = derive(b"strongroom invitation proof");
        } else if output["data"]["client"].is_string() {
            let secret = BASE64_URL_SAFE_NO_PAD.decode(secret)?;
            self.variables.set("code", from_bytes(&secret[..16]));
            self.variables.set("host_key", from_bytes(&secret[16..]));
        }
        Ok(())
    }

    fn connect(&mut self, kind: &str, options: &Value) -> Outcome {
        let address = options["address"].as_str().map(str::to_owned);
        let address = address.unwrap_or_else(|| self.variables.interpolate("${address}"));
        self.connections.push(match kind {
            "socket" => Connection::unix(&self.socket)?,
            "control" => Connection::unix(&self.config.with_file_name("token.etcd/control"))?,
            "tcp" => Connection::tcp(&address)?,
            "tls" => Connection::tls(&address, options)?,
            _ => panic!("unknown kind of connection: {kind}"),
        });
        Ok(())
    }

    /// Computes the proofs of docs/specification/join-protocol.md for this connection, and answers the dial-back at a new address.
    fn compute_join_proofs(&mut self) -> Outcome {
        let exported = self.connection().export(b"EXPORTER-strongroom-join")?;
        let prove = |role: &[u8]| hmac(&self.proof_key, &[role, &exported].concat());
        let (joiner, inviter, dial_back) = (prove(b"joiner"), prove(b"inviter"), prove(b"dial back"));
        let address = crate::network::address();
        let listener = TcpListener::bind(&address)?;
        std::thread::spawn(move || listener.accept().and_then(|(mut host, _)| host.write_all(&dial_back)));
        self.variables.set("joiner_proof", from_bytes(&joiner));
        self.variables.set("inviter_proof", from_bytes(&inviter));
        self.variables.set("joiner_address", address);
        Ok(())
    }

    fn connection(&mut self) -> &mut Connection {
        self.connections.last_mut().expect("`connect` comes first")
    }

    fn send(&mut self, kind: &str, value: &Value) -> Outcome {
        let connection = self.connection();
        let message = match kind {
            "bytes" => return connection.write(&to_bytes(value)),
            "end" => return connection.end_writing(),
            "frame" => to_bytes(value),
            "cbor" => cbor::encode(value),
            "json" => value.to_string().into_bytes(),
            "call" => native::encode_call(value),
            _ => panic!("unknown kind of request: {kind}"),
        };
        connection.write(&[&(message.len() as u32).to_le_bytes(), &message[..]].concat())
    }

    fn receive(&mut self, kind: &str, expected: &Value) -> Outcome<Value> {
        let expected_length = (kind == "bytes").then(|| to_bytes(&self.variables.expand(expected)).len());
        let connection = self.connection();
        Ok(match kind {
            "bytes" => from_bytes(&connection.read(expected_length.unwrap_or_default())?),
            "credential" => from_bytes(&connection.read(CREDENTIAL_LENGTH)?),
            "rest" => String::from_utf8(connection.read_to_end()?)?.into(),
            "frame" => from_bytes(&connection.read_frame()?),
            "cbor" => cbor::decode(&connection.read_frame()?).ok_or("the response is not CBOR")?,
            "json" => serde_json::from_slice(&connection.read_frame()?)?,
            "change" => {
                let notice = connection.read_frame()?;
                from_bytes(notice.strip_prefix(&CHANGE_NOTICE).ok_or("this is not a change notice")?)
            }
            "result" => self.receive_result()?,
            _ => panic!("unknown kind of response: {kind}"),
        })
    }
}

fn hmac(key: &[u8], data: &[u8]) -> Vec<u8> {
    let mac = Hmac::<sha2::Sha256>::new_from_slice(key).expect("any key length");
    mac.chain_update(data).finalize().into_bytes().to_vec()
}
