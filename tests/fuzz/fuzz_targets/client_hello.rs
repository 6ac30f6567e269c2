//! The first bytes of a client. The result of parsing does not depend on the pieces in which they
//! arrive.
#![no_main]

use libfuzzer_sys::fuzz_target;
use prismesh::internal::proxy::client_hello::HelloParser;

fuzz_target!(|bytes: &[u8]| {
    let Some((piece, all)) = bytes.split_first() else {
        return;
    };
    let mut whole = HelloParser::default();
    whole.feed(all, all.len());

    let mut pieces = HelloParser::default();
    let mut seen = 0;
    for part in all.chunks(usize::from(*piece) + 1) {
        seen += part.len();
        pieces.feed(&all[..seen], part.len());
    }
    assert_eq!(pieces.state(), whole.state());
});
