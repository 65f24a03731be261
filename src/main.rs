//! The `quorate` command.

mod cli;

use std::process::ExitCode;

/// The system's takes twice as long for the blocks of the replicated table.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    cli::main()
}
