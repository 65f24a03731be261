//! The file to which all programs of a run append lines of the form `RESOURCE VALUE WORKER`, and
//! the rules of mutual exclusion. The order of the lines is the only clock of these rules.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};

use quorate_client::Mode;

use super::programs::Role;
use super::run::Run;

/// A line of the file.
#[derive(Debug)]
pub struct Work {
    pub offset: usize,
    pub resource: String,
    /// A fencing token, the length of a list, or the result of a call.
    pub value: String,
    pub worker: usize,
}

impl Work {
    /// Parses the value. Only the fencing tokens of `ap` are not numbers.
    pub fn number(&self) -> u64 {
        self.value.parse().unwrap()
    }
}

/// The offsets of the first and the last line of one worker with one fencing token.
#[derive(Debug)]
pub struct GrantSpan {
    worker: usize,
    first: usize,
    last: usize,
}

impl GrantSpan {
    pub fn contains(&self, offset: usize) -> bool {
        (self.first..=self.last).contains(&offset)
    }
}

pub fn spans(work: &[Work]) -> Vec<GrantSpan> {
    let mut spans = BTreeMap::new();
    for work in work {
        let span = GrantSpan { worker: work.worker, first: work.offset, last: work.offset };
        spans.entry((&work.value, work.worker)).or_insert(span).last = work.offset;
    }
    spans.into_values().collect()
}

/// Returns, for the start of each grant, all grants that were in use at that time.
fn overlaps(spans: &[GrantSpan]) -> impl Iterator<Item = Vec<&GrantSpan>> {
    spans.iter().map(|span| spans.iter().filter(|other| other.contains(span.first)).collect())
}

/// Returns the largest number of fencing tokens that were in use at the same time.
pub fn most_holders(work: &[Work]) -> usize {
    overlaps(&spans(work)).map(|holders| holders.len()).max().unwrap_or(0)
}

/// Returns the number of resources on which these workers have worked.
pub fn served(work: &[Work], workers: &[usize]) -> usize {
    let own = work.iter().filter(|work| workers.contains(&work.worker));
    BTreeSet::from_iter(own.map(|work| &work.resource)).len()
}

impl Run {
    /// Returns the offset of the end of the file.
    pub fn offset(&self) -> usize {
        fs::metadata(&self.file).unwrap().len() as usize
    }

    pub fn work_since(&self, from: usize) -> Vec<Work> {
        // The offset may be in the middle of a line that was being written.
        let start = from.saturating_sub(1);
        let mut file = File::open(&self.file).unwrap();
        file.seek(SeekFrom::Start(start as u64)).unwrap();
        let mut text = String::new();
        file.read_to_string(&mut text).unwrap();

        let mut offset = start;
        let mut all = Vec::new();
        for line in text.split_inclusive('\n').filter(|line| line.ends_with('\n')) {
            if offset >= from {
                let [resource, value, worker] = Vec::from_iter(line.split_whitespace())[..] else {
                    panic!("{line:?}")
                };
                all.push(Work {
                    offset,
                    resource: resource.to_owned(),
                    value: value.to_owned(),
                    worker: worker.parse().unwrap(),
                });
            }
            offset += line.len();
        }
        all
    }

    /// Asserts that the holders of each name have excluded each other, except in excused lines.
    pub fn assert_exclusion(&self) {
        if self.mode == Mode::Ap {
            return;
        }
        let mut by_name = BTreeMap::<_, Vec<_>>::new();
        for work in self.work_since(0) {
            if !self.excused.contains(&work.offset) {
                by_name.entry(self.workers[work.worker].settings.name).or_default().push(work);
            }
        }
        for work in by_name.values() {
            match self.role {
                Role::Election => self.assert_no_stale_token(work),
                Role::Semaphore => self.assert_limits(work),
                Role::Shards => {
                    self.assert_no_stale_token(work);
                    self.assert_one_count_at_a_time(work);
                }
                Role::Member | Role::Crowd | Role::Reader | Role::Lister | Role::Service => {}
                Role::Owner | Role::Writer | Role::Updater | Role::Rewriter => {}
            }
        }
    }

    /// Asserts that no fencing token follows a newer one, and that no two workers share one.
    fn assert_no_stale_token(&self, work: &[Work]) {
        let mut last_by_resource = BTreeMap::new();
        for work in work {
            let Some(last) = last_by_resource.insert(&work.resource, work) else { continue };
            let is_same_grant = work.value == last.value && work.worker == last.worker;
            assert!(
                is_same_grant || work.number() > last.number(),
                "{:?} works with {work:?} after {last:?}",
                self.workers[work.worker].program
            );
        }
    }

    /// Asserts that nobody works with more holders than its own limit allows (protocol H5).
    fn assert_limits(&self, work: &[Work]) {
        for holders in overlaps(&spans(work)) {
            let limit = holders.iter().map(|span| self.workers[span.worker].settings.limit).min();
            assert!(holders.len() <= limit.unwrap(), "too many holders: {holders:?}");
        }
    }

    fn assert_one_count_at_a_time(&self, work: &[Work]) {
        for holders in overlaps(&spans(work)) {
            let counts = holders.iter().map(|span| self.workers[span.worker].settings.count);
            assert_eq!(BTreeSet::from_iter(counts).len(), 1, "two numbers of shards: {holders:?}");
        }
    }
}
