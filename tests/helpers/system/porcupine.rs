//! Porcupine, built from its source with Debian's Go, for tests and benchmarks.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Program that lets porcupine check log files.
pub struct Porcupine {
    program: PathBuf,
    _dir: tempfile::TempDir,
}

/// Porcupine's result for one file.
pub struct FileVerdict {
    pub verdict: String,
    /// Time of the search alone.
    pub took: Duration,
}

impl Porcupine {
    /// Builds the program. The error says what is missing.
    pub fn build() -> Result<Self, String> {
        let source = std::env::var_os("QUORATE_PORCUPINE")
            .ok_or("set QUORATE_PORCUPINE to a checkout of anishathalye/porcupine")?;
        let source = Path::new(&source)
            .canonicalize()
            .map_err(|error| format!("QUORATE_PORCUPINE: {error}"))?;
        if Command::new("go").arg("version").output().is_err() {
            return Err("Go is not installed: apt-get install golang-go".to_owned());
        }
        let dir = tempfile::tempdir().expect("a temporary directory");
        let module = format!(
            "module others\n\ngo 1.16\n\nrequire github.com/anishathalye/porcupine v0.0.0\n\
             replace github.com/anishathalye/porcupine => {}\n",
            source.display()
        );
        fs::write(dir.path().join("go.mod"), module).expect("a file in it");
        fs::write(dir.path().join("main.go"), include_str!("porcupine.go")).expect("a file in it");
        let program = dir.path().join("judge");
        // Nothing is downloaded, because the only dependency is the local checkout.
        let built = Command::new("go")
            .args(["build", "-mod=mod", "-o"])
            .arg(&program)
            .current_dir(dir.path())
            .env("GOPROXY", "off")
            .env("GOCACHE", dir.path().join("cache"))
            .env("GOPATH", dir.path().join("path"))
            .output()
            .map_err(|error| format!("go does not run: {error}"))?;
        assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
        Ok(Self { program, _dir: dir })
    }

    /// Checks the files, one after the other.
    pub fn check(&self, files: &[PathBuf]) -> Vec<FileVerdict> {
        let run = Command::new(&self.program).args(files).output().expect("it was just built");
        assert!(run.status.success(), "{}", String::from_utf8_lossy(&run.stderr));
        let printed = String::from_utf8(run.stdout).expect("text");
        printed
            .lines()
            .map(|line| {
                let [_, verdict, micros] = line.split('\t').collect::<Vec<_>>()[..] else {
                    panic!("{line:?}")
                };
                FileVerdict {
                    verdict: verdict.to_owned(),
                    took: Duration::from_micros(micros.parse().expect("a number")),
                }
            })
            .collect()
    }
}
