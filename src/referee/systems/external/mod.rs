//! External systems: real servers, such as etcd, that a TOML file describes.
//!
//! The referee does not speak the protocols of these servers. Each node therefore runs an
//! *adapter*, which is a small program that reads the referee's requests as lines of JSON, and
//! performs them with the system's own client. The file has a command for the server, a command for
//! the adapter, and the guarantees that the system claims.
//!
//! - [`mod@file`]: the file and its placeholders
//! - [`layout`]: the addresses and the commands of each node
//! - [`adapter`]: the requests to an adapter, and their responses
//! - [`storage`]: the data directory and the disk of a node
//! - [`node`]: a server with its adapter
//! - [`cluster`]: all nodes of a run, and the faults that hit them
//! - [`built_in`]: the files for etcd, ZooKeeper and the other built-in systems

mod adapter;
pub mod built_in;
mod cluster;
mod file;
mod layout;
mod node;
mod storage;

use std::path::{Path, PathBuf};
use std::process::Command;

use async_trait::async_trait;
use quorate_input::Text;

use self::cluster::{ExternalCluster, unsupported_reason};
use self::file::SystemFile;
use super::environment::TestEnvironment;
use super::tools::run_tool;
use crate::shared::faults::actions::ActionName;
use crate::shared::system::{Capabilities, Guarantees, Pace, Running, System};

/// A system that a file describes, before it is started.
#[derive(Clone)]
pub struct ExternalSystem {
    name: String,
    file: SystemFile,
    /// The directory of the file, in which its commands run.
    home: PathBuf,
    environment: TestEnvironment,
}

/// The reason why the file that describes a system cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SystemFileError {
    #[error("cannot read {path}: {reason}")]
    Unreadable { path: PathBuf, reason: std::io::Error },
    #[error("{path}: {reason}")]
    Invalid { path: PathBuf, reason: String },
}

impl ExternalSystem {
    /// Reads a user's file. The error names the file and its line.
    pub fn read(
        name: &str,
        path: &Path,
        environment: &TestEnvironment,
    ) -> Result<Self, SystemFileError> {
        let text = Text::read(path)
            .and_then(Text::strict)
            .map_err(|reason| SystemFileError::Unreadable { path: path.to_owned(), reason })?;
        let file = SystemFile::parse(&text)
            .map_err(|reason| SystemFileError::Invalid { path: path.to_owned(), reason })?;

        // The leading "." keeps the directory from being empty if the path is only a file name.
        let home = Path::new(".").join(path).with_file_name("");
        let environment = environment.for_system(name);
        Ok(Self { name: name.to_owned(), file, home, environment })
    }

    /// Returns the built-in system with this name, if there is one.
    pub fn built_in(name: &str, environment: &TestEnvironment) -> Option<Self> {
        let (_, text) = built_in::systems().find(|(known, _)| *known == name)?;
        let mut file = SystemFile::parse(text).expect("a test parses every built-in file");
        file.is_built_in = true;

        let environment = environment.for_system(name);
        let home = environment.dir.join("files");
        Some(Self { name: name.to_owned(), file, home, environment })
    }

    /// Writes the scripts of a built-in system into `home`, where its commands expect them.
    fn unpack(&self) -> anyhow::Result<()> {
        if self.file.is_built_in { built_in::unpack(&self.home) } else { Ok(()) }
    }
}

#[async_trait]
impl System for ExternalSystem {
    fn name(&self) -> &str {
        &self.name
    }

    fn guarantees(&self) -> Guarantees {
        self.file.guarantees()
    }

    fn capabilities(&self) -> Capabilities {
        self.file.capabilities()
    }

    fn pace(&self) -> Pace {
        self.file.pace()
    }

    fn rules_out(&self, action: ActionName, has_namespaces: bool) -> Option<String> {
        unsupported_reason(action, has_namespaces)
    }

    /// Runs the file's check for the software that it needs, and returns advice if the check fails.
    fn missing(&self) -> Option<String> {
        let needs = self.file.needs.as_ref()?;

        // The check may use the built-in scripts. If they cannot be written, `start` reports that.
        if self.unpack().is_err() {
            return None;
        }

        let mut check = Command::new("/bin/sh");
        check.args(["-ec", &needs.check]).current_dir(&self.home);
        match run_tool(&mut check, "") {
            Ok(_) => None,
            Err(_) => Some(format!("it is not installed: {}", needs.install)),
        }
    }

    async fn start(&self, node_count: usize, _seed: u64) -> anyhow::Result<Box<dyn Running>> {
        self.unpack()?;
        let home = self.home.clone();
        let cluster =
            ExternalCluster::start(&self.file, home, &self.environment, node_count).await?;
        Ok(Box::new(cluster))
    }
}
