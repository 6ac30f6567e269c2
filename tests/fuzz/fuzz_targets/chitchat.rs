//! What a holder of the full keyring can send to chitchat: the plaintext of datagrams among core
//! members, through reassembly, decompression and chitchat's decoder.
#![no_main]

use libfuzzer_sys::fuzz_target;
use prismesh::internal::gossip::crypto::MAX_PLAINTEXT;
use prismesh::internal::gossip::fuzz::Receiver;
use prismesh::internal::gossip::wire::CoreMessage;

/// By how much one datagram may raise the peak of the resident memory. The largest valid message
/// needs 20 MiB, and a sanitizer adds to that.
const MAX_GROWTH_KIB: u64 = 64 * 1024;
/// The first byte of a message that is not fragmented.
const WHOLE: u8 = 1;
/// chitchat's magic number and version.
const HEADER: [u8; 3] = [0x53, 0xb0, 0];

fuzz_target!(|bytes: &[u8]| {
    let mut receiver = Receiver::default();
    for plaintext in bytes.chunks(MAX_PLAINTEXT) {
        take(&mut receiver, plaintext);
    }
    // The same bytes inside valid outer layers, which the fuzzer would seldom find.
    let message = CoreMessage {
        sender: ([10, 0, 0, 2], 7447).into(),
        sequence: 1,
        record: Vec::new(),
        message: [&HEADER[..], bytes].concat(),
    };
    let message = message.encode().expect("bytes can be encoded");
    take(&mut receiver, &[&[WHOLE][..], &message].concat());
});

fn take(receiver: &mut Receiver, plaintext: &[u8]) {
    let before = peak_kib();
    receiver.take_core(plaintext);
    let growth = peak_kib().saturating_sub(before);
    assert!(growth <= MAX_GROWTH_KIB, "{growth} KiB for one datagram");
}

fn peak_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").expect("this is Linux");
    let mut words = status.split_whitespace();
    words.find(|word| *word == "VmHWM:");
    let peak = words.next().and_then(|kib| kib.parse().ok());
    peak.expect("the status has the peak")
}
