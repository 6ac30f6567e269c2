//! Fuzzes the reader of kubeconfigs, which the root service calls. It must not panic.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    prismesh::internal::kubeconfig::fuzz(bytes);
});
