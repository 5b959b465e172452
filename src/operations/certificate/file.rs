//! Reads certificates and requests from files.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use der::{Decode, Header, Reader as _, SliceReader};
use std::path::Path;
use strongroom_base::notices::note_skipped;
use strongroom_base::path::read_argument;
use strongroom_crypto::der::{DerReader, INTEGER, SEQUENCE};
use strongroom_keyfile::pem;
use strongroom_model::x509::{CertificateHead, has_unreadable_dates};
use strongroom_model::{ber, config};
use strongroom_protocol::admin::report::{Failure, failure};

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum DocumentKind {
    Certificate,
    Request,
    Unsigned,
}

impl DocumentKind {
    fn display_name(self) -> &'static str {
        match self {
            DocumentKind::Certificate => "certificate",
            DocumentKind::Request => "certificate request (PKCS#10)",
            DocumentKind::Unsigned => "certificate without a signature",
        }
    }

    /// Returns the kind of document that a PEM label denotes. Only the end of the label is compared, because legacy
    /// labels have a prefix, such as `NEW CERTIFICATE REQUEST` (RFC 7468 §5.1, §7).
    fn from_pem_label(label: &str) -> Option<DocumentKind> {
        let kinds = [
            ("CERTIFICATE", DocumentKind::Certificate),
            ("CERTIFICATE REQUEST", DocumentKind::Request),
            (super::unsigned::PEM_LABEL, DocumentKind::Unsigned),
        ];
        kinds.into_iter().find(|(end, _)| label.ends_with(end)).map(|(_, kind)| kind)
    }

    fn detect_from_der(der: &[u8]) -> Option<DocumentKind> {
        if CertificateHead::parse(der).is_some() {
            return Some(DocumentKind::Certificate);
        }
        let mut info = DerReader::new(der).sequence()?.sequence()?;
        info.take(INTEGER).and(info.take(SEQUENCE)).and(info.take(SEQUENCE)).map(|_| DocumentKind::Request)
    }
}

/// Reads a file in PEM, DER or plain base64, and returns the DER of the first document whose kind is in `wanted`.
pub fn read_document(path: &Path, wanted: &[DocumentKind]) -> Result<(DocumentKind, Vec<u8>), Failure> {
    Ok(read_documents(path, wanted, 1)?.swap_remove(0))
}

/// Like [`read_document`], for at least one document and at most `limit`. Names what else the file holds.
pub fn read_documents(
    path: &Path,
    wanted: &[DocumentKind],
    limit: usize,
) -> Result<Vec<(DocumentKind, Vec<u8>)>, Failure> {
    let name = path.display();
    let bytes =
        read_argument(path).map_err(|error| failure!("{name}: {error}.").hint("specify a readable file."))?;
    let incomplete =
        |cause: &str| failure!("{name} {cause}.").hint("copy the whole file again from its source.");
    let unexpected = |found: &str| {
        let nouns = wanted.iter().map(|kind| kind.display_name()).collect::<Vec<_>>().join(" or ");
        let next = match wanted {
            [DocumentKind::Request] => "create a certificate request with `strongroom certificate request`.",
            [DocumentKind::Unsigned] => "specify the file that --unsigned has written.",
            _ => "specify a file in PEM or DER format.",
        };
        failure!("{name} contains {found}, not a {nouns}.").hint(next)
    };
    if bytes.trim_ascii().is_empty() {
        return Err(incomplete("is empty"));
    }
    let mut documents = match pem::text(&bytes).filter(|_| DocumentKind::detect_from_der(&bytes).is_none()) {
        Some(_) => {
            let blocks = pem::blocks(&bytes).ok_or_else(|| {
                incomplete("is truncated or damaged: a PEM block has no END line, or is not base64")
            })?;
            let document = |block: &::pem::Pem| {
                Some((DocumentKind::from_pem_label(block.tag())?, block.contents().to_vec()))
            };
            let documents: Vec<_> = blocks.iter().filter_map(document).collect();
            if let Some(other) = blocks.first().filter(|_| documents.is_empty()) {
                return Err(unexpected(&format!("a PEM block \"{}\"", other.tag())));
            }
            let is_wanted = |index: &usize| {
                DocumentKind::from_pem_label(blocks[*index].tag()).is_some_and(|kind| wanted.contains(&kind))
            };
            let used: Vec<_> = (0..blocks.len()).filter(is_wanted).take(limit).collect();
            pem::note_keys_outside_blocks(path, &bytes);
            pem::note_unused_blocks(path, &blocks, |index| used.is_empty() || used.contains(&index));
            documents
        }
        None if b"-----BEGIN ".starts_with(bytes.trim_ascii()) => return Err(incomplete("is truncated")),
        None => {
            let der = decode_base64(&bytes).unwrap_or(bytes);
            if is_truncated(&der) {
                return Err(incomplete("is truncated"));
            }
            DocumentKind::detect_from_der(&der).map(|kind| (kind, der)).into_iter().collect()
        }
    };
    let found =
        documents.first().map_or("something else".into(), |(kind, _)| format!("a {}", kind.display_name()));
    documents.retain(|(kind, _)| wanted.contains(kind));
    documents.truncate(limit);
    for (kind, der) in &documents {
        if let Ok((_, rest)) = ber::split_first_element(der)
            && !rest.trim_ascii().is_empty()
        {
            note_skipped(&name, format_args!("{} bytes after the {}", rest.len(), kind.display_name()));
        }
    }
    match documents.first() {
        Some((_, der)) if is_truncated(der) => Err(incomplete("is truncated: lines are missing")),
        Some((_, der)) if has_unreadable_dates(der) => {
            Err(build_malformed_error(path, DocumentKind::Certificate)
                .because("its validity dates cannot be read"))
        }
        Some(_) => Ok(documents),
        None => Err(unexpected(&found)),
    }
}

/// Builds the error for a file that holds a complete certificate or request that cannot be parsed.
pub fn build_malformed_error(path: &Path, kind: DocumentKind) -> Failure {
    failure!("{}: the {} in this file is malformed.", path.display(), kind.display_name())
        .hint("ask the sender for a new file.")
}

/// Decodes base64 without PEM boundary lines, as web forms and Windows tools produce it.
fn decode_base64(bytes: &[u8]) -> Option<Vec<u8>> {
    let digits: String = config::text(bytes).ok()?.split_whitespace().collect();
    // Decode complete groups only, so that a truncated file is reported as truncated.
    STANDARD
        .decode(&digits.as_bytes()[..digits.len() / 4 * 4])
        .ok()
        .filter(|der| der.first() == Some(&SEQUENCE))
}

/// Returns whether `der` starts with a DER SEQUENCE whose declared length exceeds the input.
fn is_truncated(der: &[u8]) -> bool {
    let announces_more = |mut reader: SliceReader<'_>| match Header::decode(&mut reader) {
        Ok(header) => header.length() > reader.remaining_len(),
        Err(error) => matches!(error.kind(), der::ErrorKind::Incomplete { .. }),
    };
    der.first() == Some(&SEQUENCE) && SliceReader::new(der).is_ok_and(announces_more)
}
