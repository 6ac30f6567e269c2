//! The source of all randomness in a simulation, and in a repeatable test.
//!
//! The hash keys of `std`, `rand` and tokio's `select!` take their random bytes from the C
//! library's `getrandom`. This crate replaces that function. Once a thread has a seed, its bytes
//! are a function of the seed. All other threads get the kernel's bytes, and so does the demo,
//! whose keys must not be predictable.
#![expect(
    unsafe_code,
    reason = "a C function is replaced, which no safe interface offers"
)]

use std::cell::Cell;
use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;

use rand::SeedableRng as _;
use rand::rngs::StdRng;

/// Replaces the fixed seed of the tests.
const TEST_SEED: &str = "PRISMESH_TEST_SEED";

thread_local! {
    static STREAM: Cell<Option<SeededRng>> = const { Cell::new(None) };
}

#[derive(Clone, Copy)]
struct SeededRng {
    state: u64,
    draws: u64,
}

impl SeededRng {
    /// `splitmix64` (Steele, Lea and Flood, 2014).
    fn next(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.state;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }
}

/// From now on `seed` determines this thread's random bytes.
pub fn seed_thread(seed: u64) {
    STREAM.set(Some(SeededRng {
        state: seed,
        draws: 0,
    }));
}

/// The seed of all repeatable tests. It is fixed, so that a change that has passed does not fail later
/// by chance.
///
/// # Panics
/// If the environment has a seed that is not a number.
pub fn test_seed() -> u64 {
    std::env::var(TEST_SEED).map_or(1, |seed| seed.parse().expect("a number as the seed"))
}

/// Gives this thread the seed of the tests.
pub(crate) fn seed_test() {
    println!("{TEST_SEED}={}", test_seed());
    seed_thread(test_seed());
}

/// A generator for a test without a runtime. The first call also gives the thread the seed of the
/// tests, so it belongs at the start of a test.
pub fn test_rng() -> StdRng {
    if !is_seeded() {
        seed_test();
    }
    // Do not use `rand::rng`: it may have been initialised before this thread got its seed, and
    // would then not be repeatable.
    let mut stream = STREAM.get().expect("a seed");
    let rng = StdRng::seed_from_u64(stream.next());
    STREAM.set(Some(stream));
    rng
}

pub fn is_seeded() -> bool {
    STREAM.get().is_some()
}

/// How many random numbers this thread has drawn since it got its seed.
fn draws() -> u64 {
    STREAM.get().map_or(0, |stream| stream.draws)
}

/// Checks that `std`, `rand` and tokio get their random bytes from this module.
///
/// # Panics
/// If a source does not, because then no run could be repeated.
pub fn assert_controls_randomness() {
    let reached = |what: &str, draw: fn()| {
        let drawn = std::thread::spawn(move || {
            seed_thread(1);
            draw();
            draws()
        });
        assert!(
            drawn.join().is_ok_and(|draws| draws > 0),
            "the seed does not control {what}"
        );
    };
    reached("std", || {
        RandomState::new().hash_one(0);
    });
    reached("rand", || {
        let _: u64 = rand::random();
    });
    reached("tokio", || {
        let _ = tokio::runtime::Builder::new_current_thread().build();
    });
}

/// Replaces the C library's `getrandom` for the whole process.
///
/// # Safety
/// As for the C library's function, `buffer` must have room for `length` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, flags: u32) -> isize {
    let Some(mut stream) = STREAM.try_with(Cell::get).ok().flatten() else {
        let drawn = unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) };
        return isize::try_from(drawn).unwrap_or(-1);
    };
    if length > 0 {
        // SAFETY: the caller promises room for `length` bytes.
        let bytes = unsafe {
            std::ptr::write_bytes(buffer, 0, length);
            std::slice::from_raw_parts_mut(buffer, length)
        };
        for chunk in bytes.chunks_mut(8) {
            chunk.copy_from_slice(&stream.next().to_le_bytes()[..chunk.len()]);
        }
    }
    stream.draws += 1;
    STREAM.set(Some(stream));
    length.cast_signed()
}
