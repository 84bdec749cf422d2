//! The memory allocator of the broker's binary.

use std::ffi::c_long;

/// mimalloc is used because requests constantly allocate and free small buffers on different threads. At high request
/// rates, glibc's allocator took a fifth of the broker's CPU time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const PURGE_DELAY_MS: c_long = 100;

/// Makes the allocator return freed memory to the system sooner, unless `MIMALLOC_PURGE_DELAY` is set. With its default of
/// a second, a fast series of large requests leaves more behind than the manual's memory formula allows.
///
/// Call this before any thread starts, because mimalloc does not synchronize its options.
pub fn shorten_purge_delay() {
    if std::env::var_os("MIMALLOC_PURGE_DELAY").is_none() {
        mimalloc::option_set(mimalloc::sys::mi_option_purge_delay, PURGE_DELAY_MS);
    }
}
