//! Recognises the files that hold an approver's key. Nothing here needs a passphrase.

use crate::output::{Failure, failure, usage};
use std::path::Path;
use strongroom_base::pasted::decode_pasted_bytes;
use strongroom_base::text::read_small;
use strongroom_keyfile::pem;
use strongroom_keyfile::ssh_signature::public_line_of_private_key;
use strongroom_model::approval::{ApproverKey, ApproverKeyFile};

const ADVICE: &str =
    "use a file that `strongroom approver keygen` created, or an SSH key such as id_ed25519.pub.";

pub(super) enum KeySource {
    KeyFile(ApproverKeyFile),
    /// A file with a public line, or a private key of OpenSSH.
    Public(ApproverKey),
}

impl KeySource {
    pub(super) fn read(path: &Path) -> Result<KeySource, Failure> {
        let name = path.display();
        let bytes =
            read_small(path).map_err(|error| failure!("{name} cannot be read: {error}.").hint(ADVICE))?;
        let source = KeySource::parse(&bytes).map_err(|reason| {
            failure!("{name} cannot be used as an approver's key: {reason}.").hint(ADVICE)
        })?;
        let blocks = pem::blocks(&bytes).unwrap_or_default();
        let used = blocks.iter().position(|block| block.tag() == "OPENSSH PRIVATE KEY");
        pem::note_unused_blocks(path, &blocks, |index| Some(index) == used);
        if used.is_some() {
            pem::note_keys_outside_blocks(path, &bytes);
        }
        Ok(source)
    }

    fn parse(bytes: &[u8]) -> Result<KeySource, &'static str> {
        let text = decode_pasted_bytes(bytes);
        if ApproverKeyFile::is_key_file(&text) {
            return ApproverKeyFile::parse(&text).map(KeySource::KeyFile);
        } else if text.contains("PRIVATE KEY-----") {
            let line =
                public_line_of_private_key(bytes).ok_or("it is not a private key in OpenSSH's format")?;
            return line.parse().map(KeySource::Public);
        }
        ApproverKey::from_pasted_text(&text).map(KeySource::Public)
    }

    pub(super) fn public(&self) -> &ApproverKey {
        match self {
            KeySource::KeyFile(file) => file.public(),
            KeySource::Public(key) => key,
        }
    }
}

/// Reads the value of `--public-key`: a public line, or the name of a file that [`KeySource`] recognises.
pub(crate) fn read_public_key(line_or_file: &str) -> Result<ApproverKey, Failure> {
    let path = Path::new(line_or_file);
    match ApproverKey::from_pasted_text(line_or_file) {
        Ok(key) => Ok(key),
        Err(_) if path.exists() => Ok(KeySource::read(path)?.public().clone()),
        Err(reason) => Err(usage!(
            "The value of --public-key is not the name of a file, and cannot be used as a key: {reason}."
        )
        .hint("ask the approver for the first line that `strongroom approver show FILE` prints.")),
    }
}
