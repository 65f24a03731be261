//! The README's two commands share one build.

use std::collections::BTreeSet;
use std::process::Command;

use super::root;

/// Returns one line for each crate that these arguments of `cargo tree` select: its name, its
/// version and its features.
pub fn crates(selection: &[&str]) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--frozen", "--prefix=none", "--format={p} {f}"])
        .args(selection)
        .current_dir(root())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    // Cargo marks a crate that it has listed before.
    let tree = String::from_utf8(output.stdout).unwrap();
    tree.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

/// Cargo compiles a crate again when its features differ, and then every crate that depends on it.
#[test]
fn cargo_test_reuses_every_crate_that_cargo_run_has_built() {
    let for_running = crates(&["--edges=normal,build"]);
    let for_testing = crates(&["--edges=normal,build,dev"]);
    assert!(for_running.iter().any(|line| line.starts_with("quorate-server ")), "{for_running:?}");

    let rebuilt = for_running.difference(&for_testing).collect::<Vec<_>>();
    assert!(
        rebuilt.is_empty(),
        "a dev-dependency changes the features of {rebuilt:#?}\nFind it with `cargo tree --edges \
         features --invert NAME`. Move it to the feature system-tests, or, if the features are \
         harmless, enable them in the program's dependencies too."
    );
}
