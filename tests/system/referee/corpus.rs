//! Histories with known verdicts: our own, and third-party histories if they are available.
//!
//! The generator below creates `tests/data/corpus`: small histories of toy systems in every format.
//! Some have an injected bug, and all verdicts are computed by brute force. After changing the
//! generator, regenerate them with `QUORATE_WRITE_CORPUS=1 cargo test-system --test referee
//! corpus`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_check::models::{
    GroupSpec, KvSpec, MultiRegisterSpec, MutexSpec, NameSpec, RegisterRet, RegisterSpec, Value,
};
use quorate_check::{Call, Spec};
use quorate_referee::{
    CheckOptions, HistoryModel, ResultCount, ResultKind, check_file, compare_results, read_expected,
};
use test_support::generated_histories::{
    self, BUGS, SeededRng, Shape, Toy, ToyGroup, ToyKv, ToyMutex, ToyName, ToyRegister,
    ToyRegisters,
};
use test_support::skipped;

use crate::history_writers;

/// Number of histories with each verdict, for each kind of file.
const FILES_PER_VERDICT: usize = 6;

/// Checks every file of a list, and panics unless all verdicts are correct.
fn all_are_right(dir: &Path) -> ResultCount {
    let mut list = read_expected(&dir.join("verdicts.tsv")).unwrap();
    // Knossos passes a file without any client operation, but our verdict is unknown.
    for expected in &mut list {
        if !std::fs::read_to_string(dir.join(&expected.file)).unwrap().contains("invoke") {
            expected.verdict = ResultKind::Unknown;
        }
    }
    let mut tally = ResultCount::default();
    let mut wrong = Vec::new();
    for expected in &list {
        let began = Instant::now();
        let compared = compare_results(expected, dir, &CheckOptions::default());
        let took = began.elapsed();
        tally.count(&compared);
        if took > Duration::from_millis(500) {
            println!("{} took {took:?}", expected.file);
        }
        match compared.found {
            Ok(verdict) if ResultKind::of(&verdict) == expected.verdict => {}
            found => wrong
                .push(format!("{}: expected {}, found {found:?}", expected.file, expected.verdict)),
        }
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
    assert_eq!(tally.right, list.len());
    tally
}

#[test]
#[ignore = "long: other people's histories"]
fn the_histories_of_porcupine_and_knossos_get_their_verdicts() {
    let Some(corpus) = std::env::var_os("QUORATE_CORPUS") else {
        skipped(
            "set QUORATE_CORPUS to a directory with a checkout of porcupine and of knossos, each \
             with verdicts.tsv",
        );
        return;
    };
    for part in ["porcupine", "knossos"] {
        let began = Instant::now();
        let tally = all_are_right(&Path::new(&corpus).join(part));
        println!("{part}: {} right in {:?}", tally.right, began.elapsed());
    }
}

/// Generates small histories of one kind, half of them with an injected bug.
fn file<T: Toy, O: Clone, R: Clone, S: Spec<Op = O, Ret = R>>(
    files: &mut BTreeMap<String, (HistoryModel, bool, String)>,
    name: &str,
    model: HistoryModel,
    toy: impl Fn() -> T,
    convert: impl Fn(Vec<Call<T::Op, T::Ret>>) -> Vec<Call<O, R>>,
    spec: impl Fn(&[&Call<O, R>]) -> S,
    write: impl Fn(&[Call<O, R>]) -> String,
) {
    let (folder, ending) = name.split_once('.').unwrap();
    for expected in [true, false] {
        let mut found = 0;
        for seed in 0.. {
            let mut rng = SeededRng::new(seed);
            let bug = (!expected).then(|| (rng.below(7), BUGS[rng.below(BUGS.len())]));
            let shape = Shape { calls: 8, processes: 3, open_percent: [0, 15][rng.below(2)], bug };
            let calls = convert(generated_histories::run(toy(), shape, &mut rng));
            let spec = spec(&calls.iter().collect::<Vec<_>>());
            if calls.len() < 6 || generated_histories::brute_force(&spec, &calls) != expected {
                continue;
            }
            found += 1;
            let word = if expected { "good" } else { "bad" };
            files.insert(
                format!("{folder}/{word}-{found}.{ending}"),
                (model, expected, write(&calls)),
            );
            if found == FILES_PER_VERDICT {
                break;
            }
        }
    }
}

/// Returns the corpus by file: its model, whether it is linearizable, and its contents.
fn generated() -> BTreeMap<String, (HistoryModel, bool, String)> {
    let mut files = BTreeMap::new();
    let all = &mut files;
    file(
        all,
        "register.edn",
        HistoryModel::Register,
        || ToyRegister::new(3, false),
        |calls| calls,
        RegisterSpec::of,
        history_writers::register_edn,
    );
    let as_text = |calls: Vec<Call<_, _>>| {
        calls
            .into_iter()
            .filter(|call| call.result != Some(RegisterRet::Mismatch))
            .collect::<Vec<_>>()
    };
    file(
        all,
        "cas-register.edn",
        HistoryModel::CasRegister,
        || ToyRegister::new(3, true),
        as_text,
        RegisterSpec::of,
        history_writers::register_edn,
    );
    file(
        all,
        "etcd-log.log",
        HistoryModel::CasRegister,
        || ToyRegister::new(3, true),
        |calls| calls,
        RegisterSpec::of,
        history_writers::register_log,
    );
    file(
        all,
        "mutex.edn",
        HistoryModel::Mutex,
        ToyMutex::default,
        |calls| calls,
        |_| MutexSpec,
        history_writers::mutex_edn,
    );
    file(
        all,
        "kv.txt",
        HistoryModel::Kv,
        || ToyKv::new(100),
        |calls| calls,
        KvSpec::of,
        history_writers::kv_edn,
    );
    file(
        all,
        "multi-register.edn",
        HistoryModel::MultiRegister,
        ToyRegisters::default,
        generated_histories::as_txns,
        |_| MultiRegisterSpec::beginning_with(Value::Int(0)),
        history_writers::txn_edn,
    );
    file(
        all,
        "names.ndjson",
        HistoryModel::Names,
        || ToyName::new(3),
        |calls| calls,
        NameSpec::of,
        history_writers::names_ndjson,
    );
    file(
        all,
        "groups.ndjson",
        HistoryModel::Groups,
        || ToyGroup::new(true),
        |calls| calls,
        GroupSpec::of,
        history_writers::groups_ndjson,
    );
    file(
        all,
        "groups-unversioned.ndjson",
        HistoryModel::Groups,
        || ToyGroup::new(false),
        |calls| calls,
        GroupSpec::of,
        history_writers::groups_ndjson,
    );
    files
}

fn own_corpus() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/corpus")
}

#[test]
fn our_own_corpus_is_what_the_generator_makes_and_gets_its_verdicts() {
    let dir = own_corpus();
    let files = generated();
    let mut list = "name\tmodel\texpected\n".to_owned();
    for (name, (model, legal, _)) in &files {
        list += &format!(
            "{name}\t{model}\t{}\n",
            if *legal { ResultKind::Linearizable } else { ResultKind::NotLinearizable }
        );
    }
    if std::env::var_os("QUORATE_WRITE_CORPUS").is_some() {
        for (name, (_, _, text)) in &files {
            std::fs::create_dir_all(dir.join(name).parent().unwrap()).unwrap();
            std::fs::write(dir.join(name), text).unwrap();
        }
        std::fs::write(dir.join("verdicts.tsv"), &list).unwrap();
    }
    for (name, (model, legal, text)) in &files {
        assert_eq!(&std::fs::read_to_string(dir.join(name)).unwrap(), text, "{name}");
        // The model is detected from the file.
        let verdict = check_file(&dir.join(name), &CheckOptions::default()).unwrap().result;
        assert_eq!(verdict.is_linearizable(), *legal, "{name} ({model}): {verdict:?}");
    }
    assert_eq!(std::fs::read_to_string(dir.join("verdicts.tsv")).unwrap(), list);
    all_are_right(&dir);
}
