//! Bordered tables and human-readable sizes, as etcd's tools print them.

/// Formats a table with centered headings and right-aligned cells.
pub fn table(names: &[&str], rows: &[Vec<String>]) -> String {
    let count = |text: &str| text.chars().count();
    let width = |(at, name): (usize, &&str)| {
        rows.iter().map(|row| count(&row[at])).chain([count(name)]).max().unwrap_or_default()
    };
    let widths: Vec<usize> = names.iter().enumerate().map(width).collect();
    let line = |left: &str, middle: &str, right: &str| {
        let cells: Vec<String> = widths.iter().map(|width| "─".repeat(width + 2)).collect();
        format!("{left}{}{right}\n", cells.join(middle))
    };
    let names = names.iter().zip(&widths).map(|(name, width)| format!(" {name:^width$} "));
    let mut out = line("┌", "┬", "┐");
    out += &format!("│{}│\n", names.collect::<Vec<_>>().join("│"));
    if !rows.is_empty() {
        out += &line("├", "┼", "┤");
    }
    for row in rows {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!(" {cell:>width$} "));
        out += &format!("│{}│\n", cells.collect::<Vec<_>>().join("│"));
    }
    out + &line("└", "┴", "┘")
}

/// Formats a size with a decimal unit, and one decimal place below ten.
pub fn size(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
    if bytes < 10 {
        return format!("{bytes} B");
    }
    let unit = (bytes.ilog10() / 3) as usize;
    let value = (bytes as f64 / 1000_f64.powi(unit as i32) * 10.0 + 0.5).floor() / 10.0;
    let digits = usize::from(value < 10.0);
    format!("{value:.digits$} {}", UNITS[unit])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_short() {
        let shown = [(0, "0 B"), (9, "9 B"), (999, "999 B"), (1000, "1.0 kB"), (1949, "1.9 kB")];
        let large = [(9_949_999, "9.9 MB"), (2_147_483_648, "2.1 GB"), (u64::MAX, "18 EB")];
        for (bytes, text) in shown.into_iter().chain(large) {
            assert_eq!(size(bytes), text);
        }
    }
}
