//! The output of a successful command, and its layout as a table or as text.

use crate::codec::{DecodeError, DecodeResult, Field, Fields, Reader, Writer};
use crate::hint::Hint;
use crate::text::{printable, printable_lines};
use serde::Serialize;
use serde_json::Value;
use unicode_width::UnicodeWidthStr;

/// The output of a successful command: JSON data, and its human-readable layout.
#[derive(Debug)]
pub struct Output {
    pub data: Value,
    layout: Layout,
}

#[derive(Debug)]
enum Layout {
    /// Prints one line for each field.
    Record,
    /// A table of the rows in this JSON field, with their field names as headings.
    Rows(String),
    /// Prints this other output, whose data differs from the JSON.
    Other(Box<Output>),
    /// Sentences, which may suggest commands.
    Message(Hint),
    Text(String),
    Bytes(Vec<u8>),
    /// Prints nothing, even with --json.
    Silent,
}

/// Given a field's name and its value, returns what the cell shows.
pub type CellWording<'a> = &'a dyn Fn(&str, String) -> String;

fn to_json_value(value: impl Serialize) -> Value {
    // Serialisation fails only for maps with non-string keys, and no command's output has such a map.
    serde_json::to_value(value).unwrap_or_default()
}

impl Output {
    /// Shows a single value, with one field per line.
    pub fn record(value: impl Serialize) -> Output {
        Output { data: to_json_value(value), layout: Layout::Record }
    }

    /// Shows a list as a table headed by the field names. In JSON it is an array called `name`.
    pub fn rows<T: Serialize>(name: &str, rows: Vec<T>) -> Output {
        // Build the map by hand, because `json!` would copy the rows.
        let named = serde_json::Map::from_iter([(name.to_owned(), to_json_value(rows))]);
        Output { data: Value::Object(named), layout: Layout::Rows(name.into()) }
    }

    /// Like `rows`, but the table shows different rows from the JSON.
    pub fn rows_with_table<T: Serialize, P: Serialize>(
        name: &str,
        rows: Vec<T>,
        table_rows: Vec<P>,
    ) -> Output {
        Output::rows(name, rows).shown_as(Output::rows(name, table_rows))
    }

    /// Shows `other`, except with --json.
    pub fn shown_as(self, other: Output) -> Output {
        Output { layout: Layout::Other(Box::new(other)), ..self }
    }

    /// Shows a message, or `value` with --json.
    pub fn message(sentence: impl Into<Hint>, value: impl Serialize) -> Output {
        Output { data: to_json_value(value), layout: Layout::Message(sentence.into()) }
    }

    /// Appends a line to the human-readable message.
    pub fn append_line(mut self, sentence: impl Into<Hint>) -> Output {
        let line = Hint::from("\n") + sentence;
        match &mut self.layout {
            Layout::Message(message) => *message += line,
            Layout::Text(text) => *text += &line.to_string(),
            _ => {}
        }
        self
    }

    /// Puts text in front of the human-readable output.
    pub fn prepend(self, text: &str) -> Output {
        Output { layout: Layout::Bytes([text.as_bytes(), &self.render_text()].concat()), ..self }
    }

    /// Adds a field to the JSON output.
    pub fn with(mut self, field: &str, value: Value) -> Output {
        if let Value::Object(fields) = &mut self.data {
            fields.insert(field.to_owned(), value);
        }
        self
    }

    /// Creates an output that prints `text` unchanged.
    pub fn text(text: impl Into<String>) -> Output {
        let text = text.into();
        Output { data: Value::from(text.as_str()), layout: Layout::Text(text) }
    }

    /// Writes raw bytes, or `value` with --json. Bytes in a host's report are escaped like text.
    pub fn bytes(bytes: Vec<u8>, value: impl Serialize) -> Output {
        Output { data: to_json_value(value), layout: Layout::Bytes(bytes) }
    }

    /// Creates an empty output, for a command that has already printed everything itself.
    pub fn silent() -> Output {
        Output { data: Value::Null, layout: Layout::Silent }
    }

    /// The value that --json shows.
    pub fn data(&self) -> &Value {
        &self.data
    }

    /// Whether [`Output::append_line`] has an effect.
    pub fn is_message(&self) -> bool {
        matches!(self.layout, Layout::Message(_) | Layout::Text(_))
    }

    pub fn is_silent(&self) -> bool {
        matches!(self.layout, Layout::Silent)
    }

    /// Renders the output in its human-readable form.
    pub fn render_text(&self) -> Vec<u8> {
        self.render_text_with(Hint::to_string, &|_, cell| cell)
    }

    /// Like [`Output::render_text`], but adapts messages and cells to the place where it is shown.
    pub fn render_text_with(&self, render: fn(&Hint) -> String, word: CellWording<'_>) -> Vec<u8> {
        let text = match &self.layout {
            Layout::Record => record(&self.data, word),
            Layout::Rows(name) => match self.data[name].as_array() {
                Some(rows) if !rows.is_empty() => render_table(rows, word),
                _ => format!("No {}.", name.replace('_', " ")),
            },
            Layout::Other(other) => return other.render_text_with(render, word),
            Layout::Message(message) => render(message).trim_end().into(),
            Layout::Text(text) => text.trim_end().into(),
            Layout::Bytes(bytes) => return bytes.clone(),
            Layout::Silent => return Vec::new(),
        };
        format!("{}\n", printable_lines(&text)).into_bytes()
    }
}

fn format_cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::Bool(yes) => (if *yes { "yes" } else { "no" }).into(),
        // A label may contain any character, including terminal control sequences.
        Value::String(text) => printable(text),
        Value::Array(items) => items.iter().map(format_cell).collect::<Vec<_>>().join(", "),
        other => printable(&other.to_string()),
    }
}

fn format_heading(field: &str) -> String {
    printable(&field.replace('_', " "))
}

/// The maximum column width. A label may have thousands of characters, and would otherwise widen every line.
const MAX_COLUMN_WIDTH: usize = 80;

/// Aligns cells in columns two spaces apart. A cell wider than [`MAX_COLUMN_WIDTH`] shifts only the rest of its own
/// line. Cells contain no line breaks ([`printable`]).
fn align_columns(rows: &[Vec<String>]) -> String {
    let mut widths = vec![0; rows.iter().map(Vec::len).max().unwrap_or_default()];
    for row in rows {
        let cells = row.iter().map(|cell| cell.width());
        widths
            .iter_mut()
            .zip(cells)
            .filter(|(_, cell)| *cell <= MAX_COLUMN_WIDTH)
            .for_each(|(width, cell)| *width = cell.max(*width));
    }
    let mut text = String::new();
    for row in rows {
        for (width, cell) in widths.iter().zip(row) {
            text.push_str(cell);
            text.extend(std::iter::repeat_n(' ', width.saturating_sub(cell.width()) + 2));
        }
        text.truncate(text.trim_end_matches(' ').len());
        text.push('\n');
    }
    text.truncate(text.len().saturating_sub(1));
    text
}

fn record(value: &Value, word: CellWording<'_>) -> String {
    let fields = value.as_object().into_iter().flatten();
    align_columns(
        &fields
            .map(|(field, value)| vec![format_heading(field), word(field, format_cell(value))])
            .collect::<Vec<_>>(),
    )
}

fn render_table(rows: &[Value], word: CellWording<'_>) -> String {
    let first = rows.first().and_then(Value::as_object).into_iter();
    let head = first.map(|first| first.keys().map(|field| format_heading(field).to_uppercase()).collect());
    let cells = |row: &Value| {
        row.as_object().into_iter().flatten().map(|(field, value)| word(field, format_cell(value))).collect()
    };
    align_columns(&head.chain(rows.iter().map(cells)).collect::<Vec<_>>())
}

/// A host is not trusted with the terminal: whatever it sends ends up in a layout that is escaped when it is printed.
impl Field for Output {
    fn write(&self, to: &mut Writer) {
        let (layout, text) = match &self.layout {
            Layout::Record => ("record", String::new()),
            Layout::Rows(name) => ("rows", name.clone()),
            Layout::Other(other) => ("formatted", String::from_utf8_lossy(&other.render_text()).into_owned()),
            Layout::Message(message) => ("message", message.to_string()),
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
            "message" => Layout::Message(Hint::parse(&text)),
            "text" => Layout::Text(text),
            "formatted" => Layout::Bytes(printable_lines(&text).as_bytes().to_vec()),
            "silent" => Layout::Silent,
            _ => return Err(DecodeError::Malformed),
        };
        Ok(Output { data, layout })
    }
}
