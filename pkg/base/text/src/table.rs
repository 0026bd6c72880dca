//! Tables as kubectl prints them.

use crate::terminal::printable;

/// Formats rows as lines. Columns are as wide as their widest cell, in characters, and separated by three
/// spaces. Control characters are escaped.
pub fn table<const N: usize>(rows: &[[String; N]]) -> String {
    let mut widths = [0; N];
    for row in rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = printable(cell).chars().count().max(*width);
        }
    }

    let mut text = String::new();
    for row in rows {
        let cells: Vec<String> = row
            .iter()
            .zip(widths)
            .map(|(cell, width)| format!("{:width$}", printable(cell)))
            .collect();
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
