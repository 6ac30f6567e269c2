//! Cargo's build script. Not every C compiler asks the linker for the ID that `build_id` reads.

fn main() {
    println!("cargo::rerun-if-changed=src/build.rs");
    println!("cargo::rustc-link-arg=-Wl,--build-id");
}
