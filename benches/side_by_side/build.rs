//! Passes the optimisation level to the generator, which writes results only if it is optimised.

fn main() {
    let level = std::env::var("OPT_LEVEL").expect("Cargo sets the optimisation level");
    println!("cargo::rustc-env=OPT_LEVEL={level}");
    println!("cargo::rerun-if-changed=build.rs");
}
