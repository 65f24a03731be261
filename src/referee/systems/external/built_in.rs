//! The files of `examples/systems`, built into the program, so that `--systems etcd` works without
//! a copy of the repository. Each `NAME.toml` is a system, and the other files are the adapters and
//! scripts that its commands run.
//!
//! `files` is a symbolic link to that directory, so that the package of this crate contains it.

use std::fs;
use std::path::Path;

use anyhow::Context;

use crate::systems::environment::create_dir;

/// Pairs each file name with the text of that file.
macro_rules! files {
    ($($name:literal),* $(,)?) => {
        &[$(($name, include_str!(concat!("files/", $name)))),*]
    };
}

const FILES: &[(&str, &str)] = files![
    "etcd.toml",
    "etcd-stale.toml",
    "etcd_adapter.py",
    "zookeeper.toml",
    "zookeeper_adapter.py",
    "consul.toml",
    "cp-agent.toml",
    "consul_adapter.py",
    "erlang-global.toml",
    "erlang-pg.toml",
    "erlang.sh",
    "erlang_adapter.py",
    "registry_node.erl",
    "postgresql.toml",
    "postgresql_adapter.py",
    "adapter.py",
    "python-with.sh",
];

/// Returns the name of each system, with the text of its TOML file.
pub fn systems() -> impl Iterator<Item = (&'static str, &'static str)> {
    FILES.iter().filter_map(|(file, text)| Some((file.strip_suffix(".toml")?, *text)))
}

/// Writes all files into a directory.
pub fn unpack(dir: &Path) -> anyhow::Result<()> {
    create_dir(dir)?;
    for (file, text) in FILES {
        fs::write(dir.join(file), text)
            .with_context(|| format!("cannot write to {}", dir.display()))?;
    }
    Ok(())
}
