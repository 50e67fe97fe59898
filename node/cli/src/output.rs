//! Output formatting for the commands.

use std::io::{ErrorKind, Write};

use chrono::{DateTime, Local, SecondsFormat, Utc};
use clap::ValueEnum;
use rustix::termios::tcgetwinsize;
use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

/// Space between two columns.
const GAP: &str = "  ";

/// Minimum width of a truncated column, even if the lines then overflow the terminal.
pub(super) const NAME_WIDTH_MIN: usize = 12;

/// The output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Output {
    /// Human-readable text.
    #[default]
    Table,
    /// JSON with one document per line. Each row of a list is a separate document.
    Json,
}

/// Whether standard output still has a reader.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reader {
    Reads,
    /// The reader has closed the pipe, as `head` does. This is not an error.
    Gone,
}

/// Prints lines to standard output.
pub(super) fn print(text: &str) -> anyhow::Result<Reader> {
    if text.is_empty() {
        return Ok(Reader::Reads);
    }
    match writeln!(std::io::stdout().lock(), "{}", without_controls(text.trim_end())) {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(Reader::Gone),
        written => Ok(written.map(|()| Reader::Reads)?),
    }
}

/// Formats a list as JSON Lines.
pub(super) fn json_lines(documents: impl IntoIterator<Item = serde_json::Value>) -> String {
    documents.into_iter().map(|document| format!("{document}\n")).collect()
}

/// A table with one line per row. Rows may arrive in pages, so a long list is never held in memory. On a
/// narrow terminal, one column is truncated.
#[derive(Debug)]
pub(super) struct Rows<const N: usize> {
    header: [&'static str; N],
    /// The index of the column that is truncated if the table is wider than the terminal. `None` if no column
    /// may be truncated.
    names: Option<usize>,
    /// The width of each column so far.
    widths: [usize; N],
    /// The terminal width. `None` if standard output is not a terminal, which disables truncation.
    terminal: Option<usize>,
    is_begun: bool,
}

impl<const N: usize> Rows<N> {
    /// Creates a table that is narrowed to fit the terminal by truncating the column with the index `names`.
    pub(super) fn new(header: [&'static str; N], names: usize) -> Self {
        Self { names: Some(names), ..Self::whole(header) }
    }

    /// A table without truncation.
    pub(super) fn whole(header: [&'static str; N]) -> Self {
        Self { header, names: None, widths: [0; N], terminal: terminal_width(), is_begun: false }
    }

    /// Formats a page of rows. The first page begins with the header.
    pub(super) fn page(&mut self, rows: impl IntoIterator<Item = [String; N]>) -> String {
        let header = (!self.is_begun).then(|| self.header.map(str::to_owned));
        self.is_begun = true;
        let mut rows: Vec<_> = header.into_iter().chain(rows).collect();
        for row in &rows {
            for (width, cell) in self.widths.iter_mut().zip(row) {
                *width = cell.width().max(*width);
            }
        }
        if let (Some(terminal), Some(names)) = (self.terminal, self.names) {
            let others = self.widths.iter().sum::<usize>() - self.widths[names] + GAP.len() * (N - 1);
            let room = terminal.saturating_sub(others).max(NAME_WIDTH_MIN);
            self.widths[names] = self.widths[names].min(room);
            rows.iter_mut().for_each(|row| row[names] = shortened(&row[names], room));
        }
        rows.iter().map(|row| self.line(row)).collect()
    }

    fn line(&self, row: &[String; N]) -> String {
        let cells = row.iter().zip(self.widths);
        let cells: Vec<_> = cells
            .map(|(cell, width)| format!("{cell}{:1$}", "", width.saturating_sub(cell.width())))
            .collect();
        format!("{}\n", cells.join(GAP).trim_end())
    }
}

/// The width of the terminal in columns, or `None` if standard output is not a terminal.
pub(super) fn terminal_width() -> Option<usize> {
    let size = tcgetwinsize(std::io::stdout()).ok()?;
    // A terminal that does not know its size reports 0 columns.
    Some(usize::from(size.ws_col)).filter(|columns| *columns != 0)
}

/// Truncates a name to `width` columns. Keeps the end, because the file name matters more than its
/// directories.
pub(super) fn shortened(name: &str, width: usize) -> String {
    if name.width() <= width {
        return name.to_owned();
    }
    let mut room = width.saturating_sub(1);
    let fits = |character: &char| {
        let left = room.checked_sub(character.width().unwrap_or(0));
        room = left.unwrap_or(room);
        left.is_some()
    };
    let end: Vec<_> = name.chars().rev().take_while(fits).collect();
    std::iter::once('…').chain(end.into_iter().rev()).collect()
}

/// Escapes control characters and bidirectional overrides in a client-supplied name, to prevent spoofing.
pub(super) fn printable(name: &str) -> String {
    let escaped = |c: char| if is_hidden(c) { c.escape_unicode().to_string() } else { c.to_string() };
    name.chars().map(escaped).collect()
}

/// Escapes the same characters as [`printable`], except line breaks and tabs. This function is applied to a
/// command's whole output, because any part of the output may come from another node. The escapes use JSON
/// syntax, so JSON output stays valid.
pub(super) fn without_controls(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        match is_hidden(c) && !matches!(c, '\n' | '\t') {
            true => escaped += &format!("\\u{:04x}", u32::from(c)),
            false => escaped.push(c),
        }
    }
    escaped
}

fn is_hidden(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Formats a size with a binary unit, rounded down: `1.5 KiB`, `18 GiB`.
pub(super) fn bytes(number: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let unit = (number.max(1).ilog2() / 10).min(4);
    let tenths = (u128::from(number) * 10) >> (10 * unit);
    let name = UNITS[unit as usize];
    if unit == 0 || tenths >= 100 {
        format!("{} {name}", tenths / 10)
    } else {
        format!("{}.{} {name}", tenths / 10, tenths % 10)
    }
}

/// A number of handles: `1 handle`, `12 handles`.
pub(super) fn number_of_handles(number: u64) -> String {
    format!("{number} {}", if number == 1 { "handle" } else { "handles" })
}

/// A human-readable duration: `12 s`, `3 h`.
pub(super) fn length(ms: u64) -> String {
    let seconds = ms / 1000;
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// Unix time in ms as RFC 3339 in UTC. `None` for 0, which means unknown.
pub(super) fn rfc3339(unix_ms: u64) -> Option<String> {
    utc(unix_ms).map(|time| time.to_rfc3339_opts(SecondsFormat::Millis, true))
}

/// Unix time in ms in the local time zone: `2025-12-21 14:03:12`.
pub(super) fn local_time(unix_ms: u64) -> String {
    formatted(unix_ms, "%Y-%m-%d %H:%M:%S")
}

/// Local time in the style of syslog: `Dec 21 14:03:12`.
pub(super) fn short_time(unix_ms: u64) -> String {
    formatted(unix_ms, "%b %d %H:%M:%S")
}

fn formatted(unix_ms: u64, format: &str) -> String {
    let time = utc(unix_ms).map(|time| time.with_timezone(&Local).format(format).to_string());
    time.unwrap_or("at an unknown time".to_owned())
}

fn utc(unix_ms: u64) -> Option<DateTime<Utc>> {
    DateTime::from_timestamp_millis(i64::try_from(unix_ms).ok().filter(|ms| *ms != 0)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(terminal: Option<usize>) -> Rows<3> {
        Rows { terminal, ..Rows::new(["ID", "PATH", "STATE"], 1) }
    }

    fn row(id: &str, path: &str) -> [String; 3] {
        [id, path, "connected"].map(str::to_owned)
    }

    #[test]
    fn rows_are_aligned_over_several_pages() {
        let mut rows = rows(None);
        let first = rows.page([row("1", "plans/a.odt")]);
        let second = rows.page([row("12", "b")]);
        assert_eq!(first, "ID  PATH         STATE\n1   plans/a.odt  connected\n");
        assert_eq!(second, "12  b            connected\n");
        assert_eq!(rows.page([]), "");
    }

    #[test]
    fn a_row_fits_the_terminal() {
        let long = row("1", "a/directory/with/a/long/name/report 图表.odt");
        let lines = rows(Some(40)).page([long.clone()]);
        assert!(lines.lines().all(|line| line.width() <= 40), "{lines}");
        assert!(lines.contains("…ong/name/report 图表.odt"), "{lines}");
        assert!(rows(None).page([long]).contains("a/directory/with"), "a program gets whole names");
    }

    #[test]
    fn a_name_cannot_change_how_others_are_shown() {
        assert_eq!(printable("a\x1b[2J/\u{202e}gpj.exe"), "a\\u{1b}[2J/\\u{202e}gpj.exe");
        assert_eq!(printable("图表 é.odt"), "图表 é.odt");
    }

    #[test]
    fn no_output_controls_the_terminal_and_json_keeps_its_meaning() {
        let text = "a\x1b[2J\u{9b}\r\nb";
        assert_eq!(without_controls(text), "a\\u001b[2J\\u009b\\u000d\nb");
        let json = without_controls(&serde_json::json!(text).to_string());
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), text);
    }

    #[test]
    fn times_are_those_of_a_calendar() {
        assert_eq!(rfc3339(1_766_325_792_345).as_deref(), Some("2025-12-21T14:03:12.345Z"));
        assert_eq!(rfc3339(0), None);
        assert_eq!(rfc3339(u64::MAX), None);
        assert_eq!(local_time(0), "at an unknown time");
        assert_eq!(short_time(1_766_325_792_345).len(), "Dec 21 14:03:12".len());
    }

    #[test]
    fn quantities_are_short() {
        assert_eq!(
            [0, 1023, 1536, 19 << 30, 931 << 30, u64::MAX].map(bytes),
            ["0 B", "1023 B", "1.5 KiB", "19 GiB", "931 GiB", "16777215 TiB"]
        );
        assert_eq!(
            [900, 119_000, 7_199_000, 7_200_000, 172_800_000].map(length),
            ["0 s", "119 s", "119 min", "2 h", "2 days"]
        );
    }
}
