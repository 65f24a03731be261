//! The `quorate` command. This file sets up the allocator and glibc, and [`cli`] does the rest.

// Commands print with these macros and with the `println!` of `cli::stdout`. Unlike the standard
// ones, they do not panic when the reader of a pipe has exited, as `head` does. Only a command that
// must never block, because it serves or holds a lease, uses `LogQueue` instead.
#[macro_use(eprint, eprintln)]
extern crate anstream;

mod cli;

use std::process::ExitCode;

/// The system's allocator takes twice as long as mimalloc for the blocks of the replicated table.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    #[cfg(target_env = "gnu")]
    use_one_malloc_arena();
    #[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
    use_built_in_resolver();
    cli::main()
}

/// Restricts host lookups in a static build to `/etc/hosts` and DNS, which are built in. For any
/// other source, glibc would load the machine's shared libraries, whose version may differ.
#[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
#[allow(unsafe_code)]
fn use_built_in_resolver() {
    unsafe extern "C" {
        fn __nss_configure_lookup(
            database: *const libc::c_char,
            sources: *const libc::c_char,
        ) -> libc::c_int;
    }
    // SAFETY: both strings are NUL-terminated, and no other thread exists yet.
    unsafe { __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr()) };
}

/// Stops glibc's allocator, which is hardly used, from reserving 64 MiB for each new thread. Under
/// `ulimit -v`, those reservations would leave no room for stacks.
#[cfg(target_env = "gnu")]
#[allow(unsafe_code)]
fn use_one_malloc_arena() {
    // SAFETY: no other thread exists yet.
    unsafe { libc::mallopt(libc::M_ARENA_MAX, 1) };
}
