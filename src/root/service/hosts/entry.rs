//! Parses and edits prismesh's entry in the text of a hosts file, without I/O. The entry has one
//! marked line for each address.

use std::net::IpAddr;

use crate::names::address_for;

/// The host alias that marks prismesh's lines. Unlike a comment, an alias survives tools that
/// reformat the file.
///
/// The alias also serves as a test: real name servers never resolve `.test` (RFC 6761, section
/// 6.2), so a DNS server that resolves it must be answering from `/etc/hosts`.
pub(super) const MARK: &str = "prismesh-fallback.test";
const COMMENT: &str = "# added by prismesh until DNS answers";
/// Marks that prismesh had to add a newline before its entry, so that removal can undo that too.
const ADDED_NEWLINE: &str = ", with the newline before it\n";

/// The result of looking up a name in a hosts file.
#[derive(Default)]
pub(super) struct Found {
    /// The addresses in the lines that prismesh has added.
    pub(super) addresses: Vec<IpAddr>,
    pub(super) has_foreign_line: bool,
}

pub(super) fn find(text: &[u8], name: &str) -> Found {
    let mut found = Found::default();
    for line in split(text) {
        match address_for(name.trim_end_matches('.').as_bytes(), line) {
            Some(address) if is_ours(line) => found.addresses.push(address),
            Some(_) => found.has_foreign_line = true,
            None => {}
        }
    }
    found
}

pub(super) fn lines(name: &str, addresses: &[IpAddr]) -> String {
    let line = |address| format!("{address} {name} {MARK} {COMMENT}\n");
    addresses.iter().map(line).collect()
}

/// One write to the hosts file. Replacing an entry takes a `Shrink` and then an `Append`.
pub(super) enum Edit {
    Append(String),
    /// The file's whole new content: the old text without the lines that prismesh has added.
    Shrink(Vec<u8>),
}

/// The next edit needed to make prismesh's lines in `text` equal to `entry`, which may be empty.
/// [`None`] if they already match, apart from whitespace and comments.
pub(super) fn next_edit(text: &[u8], entry: &str) -> Option<Edit> {
    let ours: Vec<&[u8]> = split(text).filter(|line| is_ours(line)).collect();
    let wanted = split(entry.as_bytes()).flat_map(words);
    if ours.iter().copied().flat_map(words).eq(wanted) {
        return None;
    }
    if ours.is_empty() {
        if text.is_empty() || text.ends_with(b"\n") {
            return Some(Edit::Append(entry.to_owned()));
        }
        let entry = entry.replacen('\n', ADDED_NEWLINE, 1);
        return Some(Edit::Append(format!("\n{entry}")));
    }

    let (mut rest, mut ends_with_our_newline) = (Vec::new(), false);
    for line in split(text) {
        if is_ours(line) {
            ends_with_our_newline |= line.ends_with(ADDED_NEWLINE.as_bytes());
        } else {
            // Another line follows prismesh's entry, so keep any newline that was added before the
            // entry. Otherwise the lines before and after the entry would merge.
            ends_with_our_newline = false;
            rest.extend(line);
        }
    }
    if ends_with_our_newline {
        rest.pop();
    }
    Some(Edit::Shrink(rest))
}

fn split(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split_inclusive(|byte| *byte == b'\n')
}

/// The fields of a hosts line, without its `#` comment.
fn words(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    line.split(u8::is_ascii_whitespace)
        .filter(|word| !word.is_empty())
        .take_while(|word| !word.starts_with(b"#"))
}

fn is_ours(line: &[u8]) -> bool {
    address_for(MARK.as_bytes(), line).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses() -> [IpAddr; 3] {
        ["10.0.0.1", "10.0.0.2", "fd00::1"].map(|ip| ip.parse().unwrap())
    }

    fn edited(text: &[u8], entry: &str) -> Vec<u8> {
        match next_edit(text, entry) {
            None => text.to_vec(),
            Some(Edit::Append(more)) => edited(&[text, more.as_bytes()].concat(), entry),
            Some(Edit::Shrink(rest)) => edited(&rest, entry),
        }
    }

    #[test]
    fn adding_replacing_and_removing_the_entry_changes_no_other_byte() {
        let table: [&[u8]; 6] = [
            b"",
            b"::1 localhost\n",
            b"::1 localhost",
            b"::1\tlocalhost \r\n\n\n",
            b"# caf\xe9",
            b"# 10.0.0.1 api prismesh-fallback.test\n",
        ];
        for text in table {
            let old = edited(text, &lines("old", &addresses()[..1]));
            let new = edited(&old, &lines("api", &addresses()));
            assert!(new.starts_with(text) && new.ends_with(b"\n"));
            assert_eq!(find(&new, "api").addresses, addresses());
            assert!(find(&new, "old").addresses.is_empty());
            assert_eq!(edited(&new, ""), text);
        }
    }

    #[test]
    fn later_edits_by_other_programs_stay() {
        let entry = lines("api", &addresses());
        let ours = String::from_utf8(edited(b"::1 a", &entry)).unwrap();
        for (text, rest) in [
            (format!("{ours}::2 b\n"), "::1 a\n::2 b\n"),
            (format!("::2 b\n{ours}"), "::2 b\n::1 a"),
            (ours.replace(' ', "\t"), "::1\ta\n"),
            (format!("::1 a\n{}", entry.replace(COMMENT, "")), "::1 a\n"),
        ] {
            assert!(next_edit(text.as_bytes(), &entry).is_none(), "{text}");
            assert_eq!(edited(text.as_bytes(), ""), rest.as_bytes(), "{text}");
        }
    }

    #[test]
    fn only_an_unmarked_line_with_the_name_is_foreign() {
        for (text, expected) in [
            ("127.0.0.1 localhost API", true),
            ("fd00::1 api. # prismesh-fallback.test", true),
            ("10.0.0.1 api prismesh-fallback.test", false),
            ("# 10.0.0.1 api", false),
            ("10.0.0.1 api.example", false),
        ] {
            let found = find(text.as_bytes(), "api");
            assert_eq!(found.has_foreign_line, expected, "{text}");
        }
    }
}
