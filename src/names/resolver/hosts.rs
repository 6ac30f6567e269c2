//! The parser for hosts(5).

use std::io::{self, BufRead as _, Read as _};
use std::net::IpAddr;

/// The size limit is high because some hosts files hold blocklists of many megabytes.
pub(crate) const MAX_HOSTS_BYTES: usize = 256 << 20;
const MAX_LINE_BYTES: u64 = 64 << 10;

/// The addresses of one name in a hosts file. Invalid lines are skipped.
pub(super) fn find_addresses(name: &[u8], mut file: impl io::BufRead) -> io::Result<Vec<IpAddr>> {
    let mut addresses = Vec::new();
    let (mut line, mut read) = (Vec::new(), 0);
    while read < MAX_HOSTS_BYTES {
        line.clear();
        let length = file
            .by_ref()
            .take(MAX_LINE_BYTES)
            .read_until(b'\n', &mut line)?;
        if length == 0 {
            return Ok(addresses);
        }
        read += length;
        addresses.extend(address_for(name, &line).filter(|address| !addresses.contains(address)));
    }
    Err(io::Error::new(
        io::ErrorKind::FileTooLarge,
        format!("more than {MAX_HOSTS_BYTES} bytes"),
    ))
}

/// The address in a line of a hosts file, if the line has this name.
pub(crate) fn address_for(name: &[u8], line: &[u8]) -> Option<IpAddr> {
    let text = line.split(|byte| *byte == b'#').next()?;
    let mut words = text
        .split(u8::is_ascii_whitespace)
        .filter(|word| !word.is_empty());
    let address = words.next()?;
    words.find(|word| {
        word.strip_suffix(b".")
            .unwrap_or(word)
            .eq_ignore_ascii_case(name)
    })?;
    std::str::from_utf8(address).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(name: &str, text: &[u8]) -> Vec<String> {
        find_addresses(name.as_bytes(), text)
            .unwrap()
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    #[test]
    fn an_invalid_line_is_skipped_without_affecting_others() {
        let text =
            b"10.0.0.1 m\xfcnchen api\n10.0.0.x api\napi\n\xff\n10.0.0.2\tapi # \xfc\r\n  fd00::1  API. other\n# 10.0.0.3 api\n";
        assert_eq!(found("api", text), ["10.0.0.1", "10.0.0.2", "fd00::1"]);
        assert_eq!(found("other", text), ["fd00::1"]);
        assert_eq!(found("10.0.0.1", text), [""; 0]);
    }

    #[test]
    fn a_very_long_line_needs_no_memory_and_hides_no_other_line() {
        let endless = [vec![b'x'; 1 << 20], b"\n10.0.0.1 api\n".to_vec()].concat();
        assert_eq!(found("api", &endless), ["10.0.0.1"]);
    }
}
