//! Markdown tables with aligned columns, so that benchmark results can be read in a terminal and pasted into the manual.

pub struct MarkdownTable {
    /// The header, and then the other rows.
    rows: Vec<Vec<String>>,
}

impl MarkdownTable {
    pub fn new(header: impl IntoIterator<Item = impl Into<String>>) -> MarkdownTable {
        MarkdownTable { rows: vec![header.into_iter().map(Into::into).collect()] }
    }

    pub fn add_row(&mut self, name: &str, cells: impl IntoIterator<Item = String>) {
        let row: Vec<String> = std::iter::once(name.to_owned()).chain(cells).collect();
        assert_eq!(row.len(), self.rows[0].len(), "{row:?} does not match the header");
        self.rows.push(row);
    }

    /// Prints the caption and the table, unless the table is empty.
    pub fn print(&self, caption: &str) {
        let [header, body @ ..] = &self.rows[..] else { return };
        if body.is_empty() {
            return;
        }
        let width =
            |column: usize| self.rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
        let widths: Vec<usize> = (0..header.len()).map(width).collect();
        let rule = widths.iter().map(|width| "-".repeat(*width)).collect();
        println!("\n{caption}\n");
        for row in [header, &rule].into_iter().chain(body) {
            let cells: Vec<_> =
                row.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}")).collect();
            println!("| {} |", cells.join(" | "));
        }
    }
}
