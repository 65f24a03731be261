//! Quorate's referee, a test harness in the style of Jepsen. It runs the same workload and fault
//! schedule on several systems, checks the guarantees that each one claims, and reports the results
//! side by side.
//!
//! This is `quorate compare --systems caspaxos,3pc`, with two models that need no processes:
//!
//! ```no_run
//! use quorate_referee::{
//!     Comparison, Entrant, FaultPlan, Settings, TestEnvironment, compare, check_runs,
//!     system_named, write_report,
//! };
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let out = std::path::PathBuf::from("run");
//! std::fs::create_dir(&out)?;
//! let environment = TestEnvironment::new("quorate".into(), out.clone());
//! let mut entrants = Vec::new();
//! for name in ["caspaxos", "3pc"] {
//!     entrants.push(Entrant { system: system_named(name, &environment)?, decides: true });
//! }
//! let seconds = 20;
//! let nodes = 5;
//! let seed = 1;
//! let comparison = Comparison {
//!     entrants,
//!     plan: FaultPlan::new(&"halves".parse()?, seconds, nodes, seed)?,
//!     nodes,
//!     out: out.clone(),
//!     settings: Settings::default(),
//!     skipped: Vec::new(),
//!     command: "the example".to_owned(),
//!     started_at: jiff::Timestamp::now().to_string(),
//!     facts: Vec::new(),
//! };
//! let (_stop, stopped) = tokio::sync::watch::channel(false);
//! let checked = check_runs(compare(comparison, stopped, &|_, _| {}).await?);
//! println!("{:?}: {}", checked.verdict(), write_report(&checked, &out)?.display());
//! # Ok(()) }
//! ```
//!
//! | to | use |
//! |---|---|
//! | test a system of your own | [`system_named`], or implement [`System`] |
//! | run systems through faults | [`compare()`], with a [`FaultPlan`] |
//! | get verdicts, and show them | [`check_runs`], [`terminal_table`], [`write_report`] |
//! | recheck a saved run | [`read_runs`] |
//! | check a history in a file for linearizability | [`check_file`] |
//!
//! # The stages of a comparison
//!
//! A comparison passes through five stages, and each has a directory in the source:
//!
//! 1. `plan` decides which fault comes when.
//! 2. `run` drives one system through the workload and the faults, and records a history.
//! 3. `analysis` derives facts and figures from the history.
//! 4. `guarantees` checks each guarantee against those facts, and gives a verdict.
//! 5. `report` shows the verdicts and figures of all systems side by side.
//!
//! `shared` has the types that the stages have in common, such as the history and [`System`]. The
//! last three stages see only a [`FinishedRun`], so they treat a saved run like a new one.
//!
//! Around the stages, `systems` has the systems under test, and `compare` runs each of them in
//! turn. `saved` writes and reads the directory of a comparison, `formats` reads history files,
//! `check` checks one such file, and `machine` describes the machine for the report.

mod analysis;
mod check;
mod compare;
mod formats;
mod guarantees;
mod machine;
mod plan;
mod report;
mod run;
mod saved;
mod shared;
mod systems;

pub use quorate_check::jepsen::{CheckedHistory, HistoryModel, InitialValue, JepsenHistory};
pub use quorate_check::{CheckResult, export};

pub use crate::analysis::impact::{Downtime, LatencyChange, LockImpact, LostWrites, PlaceImpact};
pub use crate::analysis::ops::OpIndex;
pub use crate::analysis::words::plural;
pub use crate::check::{
    CheckError, CheckOptions, ComparedResult, ResultCount, ResultKind, check_file, compare_results,
    read_expected,
};
pub use crate::compare::{CompareError, Comparison, Entrant, compare};
pub use crate::formats::{History, read_history};
pub use crate::guarantees::{CheckedGuarantee, GuaranteeId, Verdict, Violation};
pub use crate::machine::{is_in_memory, machine_facts};
pub use crate::plan::fault_plan::{FaultPlan, PlanError};
pub use crate::plan::scenario::{SCENARIOS, ScenarioError, unknown_word};
pub use crate::report::{CheckedRuns, Findings, analyse, check_runs, terminal_table, write_report};
pub use crate::run::phase::RunPhase;
pub use crate::run::runner::{RunRecord, RunnerError, run};
pub use crate::run::workload::context::Settings;
pub use crate::saved::{ReadError, read_runs};
pub use crate::shared::deployment::{Deployment, Region, Regions};
pub use crate::shared::facts::{Fact, FactKind};
pub use crate::shared::faults::actions::{ActionName, NodeEffect};
pub use crate::shared::faults::active::BrokenLinks;
pub use crate::shared::faults::kinds::{FaultChoice, FaultKind, FaultKinds, ParseFaultsError};
pub use crate::shared::faults::schedule::{Schedule, ScheduleError};
pub use crate::shared::finished::{Bounds, FinishedRun, RunSet, SkippedSystem};
pub use crate::shared::history::{
    Conflict, CreateLeaseResult, EndResult, EventKind, FailedStart, FailureCause, FaultEvent,
    FaultState, HISTORY_FORMAT, Header, HistoryEvent, JoinResult, KeepAliveResult, MembersResult,
    OpFailure, Operation, Process, RegisterResult, Side, View, WhereisResult,
};
pub use crate::shared::noticed::{
    ApplicationEvent, ApplicationHost, EditOutcome, Noticed, RequestKind,
};
pub use crate::shared::registers::{CasResult, ReadResult, RegisterKey};
pub use crate::shared::system::{
    Capabilities, Completion, CorruptionOutcome, Guarantees, Pace, Reach, Running, StartFailure,
    System, SystemClient, Watcher,
};
pub use crate::shared::watched::{ChangeKind, WatchedChange, WatcherEvent};
pub use crate::systems::leftovers::CleanError;
pub use crate::systems::{
    SystemChoiceError, SystemFileError, TestEnvironment, decides, system_named, system_names,
};

/// For this project's tests and benchmarks. Anything here may change in any release.
#[doc(hidden)]
pub mod internals {
    pub use crate::run::workload::recorder::Recorder;
    pub use crate::saved::write_history;

    pub mod analysis {
        pub use crate::analysis::interrupted::InterruptionOutcome;
    }

    pub mod formats {
        pub use crate::formats::own::calls;
    }

    pub mod systems {
        pub use crate::systems::disk::{FileSystem, NodeDisk};
        pub use crate::systems::network::Network;
        pub use crate::systems::quorate::applications::Applications;
        pub use crate::systems::quorate::client::{
            ConsistencyOptions, RegistryClient, read_conflicts, read_view,
        };
        pub use crate::systems::quorate::default_guarantees;
        pub use crate::systems::quorate::watch::open as open_watch;
        pub use crate::systems::spawner::ChildSpawner;
        pub use crate::systems::syscalls::{Syscall, SyscallDecision, intercept};
        pub use crate::systems::tools::missing_program;

        pub mod clock {
            pub use crate::systems::clock::{MISSING, library};
        }

        pub mod disk {
            pub use crate::systems::disk::missing;
        }
    }
}

/// Removal of the node data that a killed run leaves behind.
pub mod leftovers {
    pub use crate::systems::leftovers::{clean, mark};
}

/// A check whether this machine can run nodes in network namespaces.
pub mod network {
    pub use crate::systems::network::missing;
}
