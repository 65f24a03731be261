//! Referee.

mod analysis;
mod campaign;
mod check;
mod checker;
mod compare;
mod formats;
mod machine;
mod report;
mod run;
mod systems;
mod web;

pub use crate::analysis::verdict::{Promise, Verdict, plural};
pub use crate::analysis::{Findings, analyse};
pub use crate::campaign::{CAMPAIGN_FILE, CampaignLog, CampaignSettings, LogError, SeedCounts, SeedResult, Seeds};
pub use crate::check::{
    CheckError, CheckOptions, ComparedResult, ResultCount, ResultKind, check_file, compare_results, read_expected,
};
pub use crate::checker::CheckResult;
pub use crate::compare::{CompareError, Comparison, Entrant, WARNING, compare};
pub use crate::formats::{History, HistoryModel, read_history};
pub use crate::machine::{is_in_memory, machine_facts};
pub use crate::report::{Judged, judge, terminal_table, write_report};
pub use crate::run::faults::actions::ActionName;
pub use crate::run::faults::active::BrokenLinks;
pub use crate::run::faults::kinds::{FaultKind, FaultKinds};
pub use crate::run::faults::plan::FaultPlan;
pub use crate::run::faults::schedule::Schedule;
pub use crate::run::finished::{Bounds, Fact, FinishedRun, RunSet, SkippedSystem};
pub use crate::run::history::{
    Conflict, CreateLeaseResult, EndResult, EventKind, FaultEvent, Header, HistoryEvent, Installed, JoinResult,
    KeepAliveResult, MembersResult, Process, RegisterResult, Side, View, What, WhereisResult,
};
pub use crate::run::runner::{RunRecord, RunnerError, run};
pub use crate::run::system::{Abilities, Completion, Promises, Reach, Running, System, SystemClient, Watcher};
pub use crate::run::watched::{ChangeKind, ChangeRevision, WatchedChange, WatcherEvent};
pub use crate::run::workload::context::Settings;
pub use crate::systems::leftovers::CleanError;
pub use crate::systems::{TestEnvironment, is_ours, system_named};

pub mod export {
    pub use crate::formats::export::{edn, edn_of_many, log, registers};
}

#[doc(hidden)]
pub mod internals {
    pub use crate::run::history::ANSWER_DROPPED;
    pub use crate::run::system::{LOCKED, MODEL};
    pub use crate::run::workload::recorder::Recorder;

    pub mod analysis {
        pub use crate::analysis::interrupted::Fate;
        pub use crate::analysis::latency::Phase;
        pub use crate::analysis::lines;
    }

    pub mod checker {
        pub use crate::checker::groups::{GroupOp, GroupRet, GroupSpec};
        pub use crate::checker::kv::{KvOp, KvRet, KvSpec, Text};
        pub use crate::checker::names::{NameCall, NameOp, NameRet, NameSpec};
        pub use crate::checker::registers::{
            MultiRegisterSpec, MutexOp, MutexSpec, RegisterOp, RegisterRet, RegisterSpec, Txn, TxnPart, Value,
        };
        pub use crate::checker::token::TokenValue;
        pub use crate::checker::{Budget, Call, Engines, Spec, Violation, check, check_with};

        pub mod names {
            pub use crate::checker::names::check;
        }
    }

    pub mod formats {
        pub use crate::formats::edn::EdnReader;
        pub use crate::formats::own::calls;
    }

    pub mod systems {
        pub use crate::systems::disk::NodeDisk;
        pub use crate::systems::environment::create_dir;
        pub use crate::systems::network::Network;
        pub use crate::systems::process::{ChildSpawner, ProcessConfig, ServerProcess};
        pub use crate::systems::quorate::client::{Guarantees, RegistryClient};

        pub mod clock {
            pub use crate::systems::clock::{MISSING, library};
        }

        pub mod disk {
            pub use crate::systems::disk::missing;
        }

        pub mod zookeeper {
            pub use crate::systems::zookeeper::jute::{JuteReply, JuteRequest};
            pub use crate::systems::zookeeper::session::{Session, four_letters};
            pub use crate::systems::zookeeper::{JARS, MAIN};
        }
    }

    pub mod web {
        pub use crate::web::{STYLE, TIMELINE, bundle};
    }
}

pub mod leftovers {
    pub use crate::systems::leftovers::{clean, mark};
}

pub mod network {
    pub use crate::systems::network::missing;
}

/// Whether this build can plant flaws for the referee to find: in tests alone.
const FLAWS: bool = cfg!(feature = "flaws");
