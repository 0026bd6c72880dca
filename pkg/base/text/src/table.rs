//! Tables as kubectl prints them.

use crate::terminal::printable;

/// Formats rows as lines. Columns are as wide as their widest cell, in characters, and separated by three
/// spaces. Control characters are escaped.
pub fn table<const N: usize>(rows: &[[String; N]]) -> String {
    let width = |column: usize| {
        rows.iter()
            .map(|row| printable(&row[column]).chars().count())
            .max()
            .unwrap_or(0)
    };
    let widths: Vec<usize> = (0..N).map(width).collect();
    let mut text = String::new();
    for row in rows {
        let cells = row.iter().map(|cell| printable(cell)).zip(&widths);
        let cells: Vec<String> = cells.map(|(cell, width)| format!("{cell:width$}")).collect();
        text += cells.join("   ").trim_end();
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn widths_are_counted_in_characters() {
        let rows = [["größe", "1"], ["name", "2"]].map(|row| row.map(String::from));
        assert_eq!(table(&rows), "größe   1\nname    2\n");
    }

    #[test]
    fn a_cell_cannot_add_a_row() {
        let rows = [["a\nb", "1"], ["name", "2"]].map(|row| row.map(String::from));
        assert_eq!(table(&rows), "a\\nb   1\nname   2\n");
    }
}
