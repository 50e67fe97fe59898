//! Adds lines to the bytes of an `smb.conf`, and changes none of those that it has.
//!
//! The file need not be UTF-8. The rules for its lines are those of Samba's `lib/util/tini.c`.

use smb_service::checks::probes::lost_protections::{FIRST_MARK, LAST_MARK};

use super::Line;

const BYTE_ORDER_MARK: &[u8] = b"\xEF\xBB\xBF";

/// Adds `lines` before the first option. A share inherits only the values above it. And the last value of an
/// option counts, so a line at the top overrides nothing in the file, in its includes or in the registry.
pub(super) fn with_first(text: &[u8], lines: &[Line]) -> Vec<u8> {
    let mut at = 0;
    let mut has_header = false;
    for row in text.split_inclusive(|byte| *byte == b'\n') {
        let content = row.strip_prefix(BYTE_ORDER_MARK).unwrap_or(row).trim_ascii();
        let is_comment = content.first().is_none_or(|first| b"#;".contains(first));
        has_header = is_global_header(content);
        if is_comment || has_header {
            at += row.len();
        }
        if !is_comment {
            break;
        }
    }
    inserted(text, at, !has_header, lines)
}

/// Adds `lines` to `[global]` at the end of the file.
pub(super) fn with_last(text: &[u8], lines: &[Line]) -> Vec<u8> {
    inserted(text, text.len(), true, lines)
}

/// Samba ignores case and spaces in a section's name, and whatever follows the name.
fn is_global_header(content: &[u8]) -> bool {
    let folded = String::from_utf8_lossy(content).replace(char::is_whitespace, "").to_lowercase();
    ["[global]", "[globals]"].iter().any(|name| folded.starts_with(name)) && !folded.ends_with('\\')
}

fn inserted(text: &[u8], at: usize, needs_header: bool, lines: &[Line]) -> Vec<u8> {
    if lines.is_empty() {
        return text.to_vec();
    }
    let (before, after) = text.split_at(at);
    let mut block = String::new();
    if !before.is_empty() && !before.ends_with(b"\n") {
        block += "\n";
    }
    // An empty line ends a line that a backslash continues.
    if before.trim_ascii_end().ends_with(b"\\") {
        block += "\n";
    }
    if needs_header {
        block += "[global]\n";
    }
    block += &format!("   {FIRST_MARK}\n");
    block.extend(lines.iter().map(|line| format!("   {line}\n")));
    block += &format!("   {LAST_MARK}\n");
    if text.split_inclusive(|byte| *byte == b'\n').next().is_some_and(|row| row.ends_with(b"\r\n")) {
        block = block.replace('\n', "\r\n");
    }
    [before, block.as_bytes(), after].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each `+` in `expected` stands for the added block.
    fn assert_edit(edit: fn(&[u8], &[Line]) -> Vec<u8>, before: &[u8], expected: &[u8]) {
        let newline = if before.contains(&b'\r') { "\r\n" } else { "\n" };
        let block = format!("   {FIRST_MARK}\n   a = b\n   {LAST_MARK}\n").replace('\n', newline);
        let expected = Vec::from_iter(expected.split(|byte| *byte == b'+')).join(block.as_bytes());
        let after = edit(before, &[Line::new("a", "b", "")]);
        assert_eq!(after.escape_ascii().to_string(), expected.escape_ascii().to_string());
    }

    #[test]
    fn the_lines_come_before_all_options_and_every_other_byte_stays() {
        let cases: [(&[u8], &[u8]); 8] = [
            (b"", b"[global]\n+"),
            (b"[global]", b"[global]\n+"),
            (b"; caf\xE9\n[ Global ] ; ours\ninclude = x", b"; caf\xE9\n[ Global ] ; ours\n+include = x"),
            (b"[a]\na = c\n[global]\n A=c\n", b"[global]\n+[a]\na = c\n[global]\n A=c\n"),
            (b"\xEF\xBB\xBF[global]\r\nb = c\r\n", b"\xEF\xBB\xBF[global]\r\n+b = c\r\n"),
            (b"\xEF\xBB\xBF# ours\r\n[a]\r\n", b"\xEF\xBB\xBF# ours\r\n[global]\r\n+[a]\r\n"),
            (b"b = c \\\n[global]\n", b"[global]\n+b = c \\\n[global]\n"),
            (b"[global] \\\nb = c\n", b"[global]\n+[global] \\\nb = c\n"),
        ];
        cases.into_iter().for_each(|(before, expected)| assert_edit(with_first, before, expected));
    }

    #[test]
    fn lines_at_the_end_continue_no_earlier_line() {
        assert_edit(with_last, b"b = c", b"b = c\n[global]\n+");
        assert_edit(with_last, b"b = c \\\n", b"b = c \\\n\n[global]\n+");
    }
}
