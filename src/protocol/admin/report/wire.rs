//! The wire form of a report (docs/protocol.md). A host is not trusted with the terminal: whatever it sends ends up in a
//! layout that is escaped when it is printed, and a failure stays a failure.

use super::output::Layout;
use super::{Failure, Output, Report};
use strongroom_base::codec::{DecodeError, DecodeResult, Field, Fields, Reader, Writer};
use strongroom_base::error::Error;
use strongroom_base::problem::Problem;
use strongroom_base::text::printable_lines;

/// The exit codes of a failure: 1 in general, 2 for a usage error, and up to 3 for monitoring systems.
const FAILURE_EXIT_CODES: std::ops::RangeInclusive<u32> = 1..=3;

impl<T: Field> Field for Report<T> {
    fn write(&self, to: &mut Writer) {
        let result: (&str, &dyn Field) = match &self.result {
            Ok(reply) => ("reply", reply),
            Err(failure) => ("failure", failure),
        };
        to.fields(&[result, ("notices", &self.notices)]);
    }

    fn read(from: &mut Reader<'_>) -> DecodeResult<Self> {
        let mut fields = Fields::read(from)?;
        let result = match fields.take("failure")? {
            Some(failure) => Err(failure),
            None => Ok(fields.take("reply")?),
        };
        Ok(Report { result, notices: fields.take("notices")? })
    }
}

impl Field for Output {
    fn write(&self, to: &mut Writer) {
        let (layout, text) = match &self.layout {
            Layout::Record => ("record", String::new()),
            Layout::Rows(name) => ("rows", name.clone()),
            Layout::Message(text) => ("message", text.clone()),
            Layout::Text(text) => ("text", text.clone()),
            Layout::Bytes(bytes) => ("formatted", String::from_utf8_lossy(bytes).into_owned()),
            Layout::Silent => ("silent", String::new()),
        };
        to.fields(&[("data", &self.data.to_string()), ("layout", &layout.to_owned()), ("text", &text)]);
    }

    fn read(from: &mut Reader<'_>) -> DecodeResult<Self> {
        let mut fields = Fields::read(from)?;
        // serde_json limits the nesting depth to 128.
        let data =
            serde_json::from_str(&fields.take::<String>("data")?).map_err(|_| DecodeError::Malformed)?;
        let text: String = fields.take("text")?;
        let layout = match &*fields.take::<String>("layout")? {
            "record" => Layout::Record,
            "rows" => Layout::Rows(text),
            "message" => Layout::Message(text),
            "text" => Layout::Text(text),
            "formatted" => Layout::Bytes(printable_lines(&text).as_bytes().to_vec()),
            "silent" => Layout::Silent,
            _ => return Err(DecodeError::Malformed),
        };
        Ok(Output { data, layout })
    }
}

impl Field for Failure {
    fn write(&self, to: &mut Writer) {
        let Problem { message, causes, advice, exit_code, pkcs11_error } = &self.problem;
        to.fields(&[
            ("message", message),
            ("causes", causes),
            ("advice", advice),
            ("exit_code", &u32::from(*exit_code)),
            ("pkcs11_error", &pkcs11_error.map(str::to_owned)),
            ("output", self.output().map_or(&() as &dyn Field, |output| output)),
            ("replaces_message", &self.replaces_message),
        ]);
    }

    fn read(from: &mut Reader<'_>) -> DecodeResult<Self> {
        let mut fields = Fields::read(from)?;
        let exit_code = Some(fields.take("exit_code")?).filter(|code| FAILURE_EXIT_CODES.contains(code));
        let error: Option<String> = fields.take("pkcs11_error")?;
        let problem = Problem {
            message: fields.take("message")?,
            causes: fields.take("causes")?,
            advice: fields.take("advice")?,
            exit_code: exit_code.unwrap_or(1) as u8,
            pkcs11_error: Error::ALL
                .iter()
                .map(|known| known.name())
                .find(|name| error.as_deref() == Some(name)),
        };
        let shown = fields.take::<Option<Output>>("output")?.map(Box::new);
        let replaces_message = fields.take::<bool>("replaces_message")? && shown.is_some();
        Ok(Failure { problem, shown, replaces_message, is_unsupported: false })
    }
}
