//! Aligned columns for people. Programs read `-o json`.

use std::fmt;
use std::io::{IsTerminal, stdout};

use rustix::termios::tcgetwinsize;

/// Blanks between columns.
const GAP: usize = 2;
/// The minimum width to which a column shrinks so that a table fits the terminal.
const WIDTH_MIN: usize = 8;
/// The characters after which a cell may wrap.
const BREAKS: [char; 4] = [' ', '/', ',', '.'];

/// A table with a heading. Columns are as wide as their widest cell. On a terminal that is too narrow, cells wrap;
/// nothing is truncated.
#[derive(Clone, Debug)]
pub(super) struct Table {
    columns: usize,
    rows: Vec<Vec<String>>,
}

impl Table {
    /// A table with these columns.
    pub(super) fn new(heading: &[&str]) -> Self {
        let heading: Vec<String> = heading.iter().map(|&name| name.to_owned()).collect();
        Self { columns: heading.len(), rows: vec![heading] }
    }

    /// Adds a row. An empty cell shows as `-`. Control characters show as `�`, because cells have text from files and
    /// peers.
    pub(super) fn row(&mut self, cells: impl IntoIterator<Item = String>) {
        let mut row: Vec<String> = cells.into_iter().map(|cell| printable(&cell)).collect();
        row.resize(self.columns, "-".to_owned());
        self.rows.push(row);
    }

    fn width(&self, column: usize) -> usize {
        let cells = self.rows.iter().filter_map(|row| row.get(column));
        cells.map(|cell| cell.chars().count()).max().unwrap_or(0)
    }

    /// The table in lines of at most `limit` characters, if that is possible.
    fn render(&self, limit: usize) -> String {
        let mut widths: Vec<usize> = (0..self.columns).map(|column| self.width(column)).collect();
        let gaps = GAP * self.columns.saturating_sub(1);
        while widths.iter().sum::<usize>() + gaps > limit {
            // Shrink the widest column first.
            match widths.iter_mut().max().filter(|widest| **widest > WIDTH_MIN) {
                Some(widest) => *widest -= 1,
                None => break,
            }
        }
        let mut text = String::new();
        for row in &self.rows {
            let cells: Vec<Vec<String>> = row.iter().zip(&widths).map(|(cell, width)| broken(cell, *width)).collect();
            for number in 0..cells.iter().map(Vec::len).max().unwrap_or(0) {
                let pieces = cells.iter().map(|pieces| pieces.get(number).map_or("", String::as_str)).zip(&widths);
                let line: String = pieces.map(|(piece, width)| format!("{piece:width$}{:GAP$}", "")).collect();
                text += line.trim_end();
                text.push('\n');
            }
        }
        text
    }
}

/// Wraps a cell into lines of at most `width` characters.
fn broken(cell: &str, width: usize) -> Vec<String> {
    let mut rest = cell.chars().collect::<Vec<char>>();
    let mut pieces = Vec::new();
    while rest.len() > width {
        let end = rest[..width].iter().rposition(|c| BREAKS.contains(c)).map_or(width, |at| at + 1);
        let tail = rest.split_off(end);
        pieces.push(String::from_iter(rest).trim_end().to_owned());
        rest = tail;
    }
    pieces.push(rest.into_iter().collect());
    pieces
}

/// Replaces control characters, so that the cell is safe to print on a terminal. An empty cell becomes `-`.
pub(super) fn printable(cell: &str) -> String {
    if cell.is_empty() {
        return "-".to_owned();
    }
    cell.chars().map(|c| if c.is_control() { '\u{fffd}' } else { c }).collect()
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Wrap only on a terminal: programs such as grep need whole lines.
        let terminal = stdout().is_terminal().then(|| tcgetwinsize(stdout()).ok()).flatten();
        let width = terminal.map(|size| usize::from(size.ws_col)).filter(|width| *width > 0);
        f.write_str(&self.render(width.unwrap_or(usize::MAX)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_line_up_and_lines_end_without_blanks() {
        let mut table = Table::new(&["NAME", "REACH"]);
        table.row(["us-east".to_owned(), "up".to_owned()]);
        table.row(["é".to_owned()]);
        table.row(["a\x1b[31m".to_owned(), String::new()]);
        assert_eq!(table.to_string(), "NAME     REACH\nus-east  up\né        -\na\u{fffd}[31m   -\n");
    }

    #[test]
    fn table_wraps_cells_in_a_narrow_terminal() {
        let mut table = Table::new(&["SERVICE", "CLUSTERS"]);
        table.row(["shop/reviews".to_owned(), "us-east 1/1, eu-central 1/1, us-west 1/1".to_owned()]);
        let expected = "SERVICE       CLUSTERS\nshop/reviews  us-east 1/1,\n              eu-central 1/1,\n              us-west 1/1\n";
        assert_eq!(table.render(30), expected);
        assert!(table.render(1).lines().count() > 4, "it gets as narrow as it can");
    }
}
