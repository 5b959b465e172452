//! Log formatting for the service. Each line is prefixed with the client whose request caused it.

use strongroom_model::config::Config;
use strongroom_token::audit::AuditProcess;
use strongroom_token::session::logger::LogFile;

/// Returns the log formatter. It formats a record as a line for standard error, and also writes the line to the log
/// file set by the `log` option. Both outputs escape the text and limit its length.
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
