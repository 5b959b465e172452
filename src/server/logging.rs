//! Log formatting for the service. Each line is prefixed with the client whose request caused it.

use strongroom_model::config::Config;
use strongroom_session::logger::LogFile;
use strongroom_token::audit::AuditProcess;

/// Returns a function that formats a log record for standard error, prefixed with the client that caused it. The
/// function also appends the line to the file named by the `log` option, if any. Both outputs are escaped and limited
/// in length.
pub fn create_log_formatter(config: &Config) -> impl Fn(&log::Record<'_>) -> String + Send + Sync + use<> {
    let file = LogFile::open(config);
    move |record| {
        let line = match AuditProcess::client() {
            Some(client) => format!("{client}: {}", record.args()),
            None => record.args().to_string(),
        };
        file.iter().for_each(|file| file.write(record.level(), &line));
        line
    }
}
