//! `strongroom certificate`: manages the X.509 certificates stored in the token, which all users can see. Certificates
//! bundled with keys are imported by `key import`.

pub(crate) mod destination;
mod self_signed;
mod show;
mod shown_names;
pub(crate) mod sign;

use crate::context::{Context, Run};
use crate::key::import;
use crate::key::import::options::{ImportOptions, KeyPassword};
use crate::output::{CommandResult, Failure, Output};
use crate::prompt;
use cryptoki_sys::*;
use serde::Serialize;
use serde_json::json;
use std::path::PathBuf;
use std::time::SystemTime;
use strongroom_base::error::{Code, Error};
use strongroom_base::format::hex;
use strongroom_keyfile::pem;
use strongroom_keyfile::read::{self, KeyFileContent};
use strongroom_model::object::Value;
use strongroom_model::token::AttributeResults;
use strongroom_model::x509::{CertificateHead, names};
use strongroom_operations::certificate::expiry::{self, Lifetime};
use strongroom_operations::certificate::validity::{self, ValidityState, expiry_date};
use strongroom_operations::certificate::{bytes, lookup};

#[derive(clap::Subcommand)]
pub(crate) enum CertificateCommand {
    /// Import certificates from PEM or DER files. A certificate that matches a key in the token gets that key's CKA_ID.
    #[command(override_usage = "strongroom certificate import <FILE>... [OPTIONS]")]
    Import {
        /// Files, or directories with .pem, .crt, .cer or .der files.
        #[arg(required = true)]
        files: Vec<PathBuf>,
        #[command(flatten)]
        password: KeyPassword,
        #[command(flatten)]
        options: ImportOptions,
    },
    /// List the certificates. Private ones need a login: --user NAME.
    List,
    /// Show a certificate or request: its subject, names, validity and permitted uses.
    Show {
        /// A file, or the label or id of a certificate in the token, or of its key.
        certificate: String,
    },
    /// Write a certificate as PEM.
    Export {
        /// The label or id of the certificate, or of its key.
        certificate: String,
        /// Append the certificates of its issuers that the token has, up to and including the root.
        #[arg(long)]
        chain: bool,
        #[command(flatten)]
        out: crate::certificate::destination::DocumentOutput,
    },
    /// Create a certificate signing request (PKCS#10).
    #[command(override_usage = "strongroom certificate request <KEY> [OPTIONS]")]
    Request(self_signed::SubjectOptions),
    /// Create a self-signed certificate, such as a root CA's.
    #[command(override_usage = "strongroom certificate self-sign <KEY> [OPTIONS]")]
    SelfSign {
        #[command(flatten)]
        options: self_signed::SubjectOptions,
        /// How many days it is valid.
        #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u64).range(1..=36500))]
        days: u64,
        /// Create a CA certificate, whose key may sign other certificates.
        #[arg(long)]
        ca: bool,
        /// Write the certificate without its signature, for `certificate sign --from-unsigned`. The key may be closed.
        #[arg(long)]
        unsigned: bool,
    },
    /// Issue a certificate for a request, with a CA key in the token.
    ///
    /// Only the names are copied from the request; other requested extensions are ignored. Check them first:
    /// `strongroom certificate show REQUEST`. The CA's certificate has to be in the token, or in the file of
    /// --ca-certificate.
    #[command(override_usage = "strongroom certificate sign <KEY> <REQUEST> [OPTIONS]")]
    Sign(sign::Sign),
    /// Delete a certificate. Only the user who imported it or an officer can.
    Delete {
        /// The label or id of the certificate. The key's label or id also works if the key has only one certificate.
        certificate: String,
    },
}

#[derive(Clone, Serialize)]
struct CertificateRow {
    label: String,
    subject: String,
    issuer: String,
    not_after: String,
    state: String,
    key_id: String,
    id: String,
}

/// The attributes from which [`build_certificate_rows`] builds its rows.
const ROW_ATTRIBUTES: [u64; 4] = [CKA_LABEL, CKA_VALUE, CKA_ID, CKA_UNIQUE_ID];

/// Returns two rows for a certificate: one for JSON output and one for the table. In the table row, the state also
/// shows the time until expiry.
fn build_certificate_rows(values: &AttributeResults) -> (CertificateRow, CertificateRow) {
    let [label, value, key_id, id] = std::array::from_fn(|at| expiry::attribute_bytes_at(values, at));
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    let parsed = CertificateHead::parse(value);
    let now = SystemTime::now();
    let state = (!value.is_empty()).then(|| validity::validity_state(value, now));
    let row = CertificateRow {
        label: text(label),
        subject: parsed.as_ref().map(|parsed| names::format_rfc4514(parsed.subject)).unwrap_or_default(),
        issuer: parsed.as_ref().map(|parsed| names::format_rfc4514(parsed.issuer)).unwrap_or_default(),
        not_after: expiry_date(value),
        state: state.map_or("", ValidityState::name).into(),
        key_id: hex(key_id),
        id: text(id),
    };
    let state = match Lifetime::from_certificate(value).filter(|lifetime| lifetime.expires_soon(now)) {
        Some(lifetime) if state == Some(ValidityState::ExpiresSoon) => {
            format!("{}, {}", row.state, lifetime.format_relative_expiry(now))
        }
        Some(lifetime) => format!("{}, expires {}", row.state, lifetime.format_relative_expiry(now)),
        None => row.state.clone(),
    };
    (row.clone(), CertificateRow { state, ..row })
}

impl Run for CertificateCommand {
    fn run(&self, context: &mut Context) -> CommandResult {
        if let CertificateCommand::Import { files, password, options } = self {
            let mut passwords = password.password_source();
            return import::files(context, files, &["pem", "crt", "cer", "der"], options, |path| {
                let items = read::keys(path, &mut passwords)?;
                match items.iter().all(|item| matches!(item.kind, KeyFileContent::Certificate(_))) {
                    true => Ok(items),
                    false => Err(read::import_error(path, "it contains keys")
                        .hint("use `strongroom key import pem` to import keys with their certificates.")),
                }
            });
        }
        match self {
            CertificateCommand::Request(options) => return self_signed::request(context, options),
            CertificateCommand::SelfSign { options, days, ca, unsigned } => {
                return self_signed::self_sign(context, options, *days, *ca, *unsigned);
            }
            CertificateCommand::Sign(options) => return sign::sign(context, options),
            CertificateCommand::Show { certificate } => return show::show(context, certificate),
            _ => {}
        }
        match self {
            CertificateCommand::Import { .. }
            | CertificateCommand::Request(_)
            | CertificateCommand::SelfSign { .. }
            | CertificateCommand::Sign(_)
            | CertificateCommand::Show { .. } => Err(Error::GeneralError.into()),
            CertificateCommand::List => {
                let all = [(CKA_CLASS, Value::Ulong(CKO_CERTIFICATE))];
                let (_, (found, _)) =
                    context.find(|session| Ok(session.list(all.clone(), ROW_ATTRIBUTES, usize::MAX)?))?;
                let mut row_pairs: Vec<_> = found.iter().map(build_certificate_rows).collect();
                row_pairs
                    .sort_by(|(one, _), (other, _)| (&one.label, &one.id).cmp(&(&other.label, &other.id)));
                let (json_rows, table_rows): (Vec<_>, Vec<_>) = row_pairs.into_iter().unzip();
                Ok(Output::rows_with_table("certificates", json_rows, table_rows))
            }
            CertificateCommand::Export { certificate, chain, out } => {
                let (session, found) =
                    context.find(|session| lookup::find_by_name_or_key(session, certificate))?;
                let all = if *chain {
                    lookup::chain(&session, found)?
                } else {
                    vec![bytes(&session, found, CKA_VALUE)?]
                };
                let text: String = all.into_iter().map(|der| pem::encode("CERTIFICATE", der)).collect();
                out.write(context, "certificate", &text, json!({ "certificate": certificate, "pem": text }))
            }
            CertificateCommand::Delete { certificate } => {
                let session = context.log_in(None)?.session;
                let found = lookup::find_by_name_or_unambiguous_key(&session, certificate)?;
                if prompt::is_interactive()
                    && prompt::prompt_line(format!("Delete the certificate {certificate}? [yes/no] "))
                        != "yes"
                {
                    return Err(Failure::new("Nothing was deleted."));
                }
                session.destroy([found]).map_err(|error| {
                    error.explain(|code| match code {
                        Code::ActionProhibited => {
                            Failure::new("Only the user who imported it or an officer may delete it, and nobody if its CKA_DESTROYABLE is false.")
                        }
                        _ => code.into(),
                    })
                })?;
                Ok(Output::message(
                    format!("{certificate} is deleted."),
                    json!({ "certificate": certificate }),
                ))
            }
        }
    }
}
