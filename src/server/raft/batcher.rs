//! Makes few batches of many calls: the calls that arrive during one batch go together in the next.
//!
//! Forwarded commands, proposals, read rounds and keep-alives all use this.

use std::time::Duration;

use quorate_api::FailureReason;
use tokio::sync::{mpsc, oneshot};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep_until, timeout};

use crate::net::batch_timer::BatchTimer;
use crate::registry::CommandFailure;

/// Calls that wait for their batch. More are refused as overload.
const QUEUE_LEN_MAX: usize = 64 * 1024;
/// Time after which the next batch begins beside this one, whose peer may never answer.
const SLOW_BATCH: Duration = Duration::from_millis(20);
/// Number of looks without a new call before a batch begins.
const LOOKS_MAX: usize = 3;

/// Gathers calls into batches until it is dropped.
pub struct Batcher<Q, A> {
    queue: mpsc::Sender<Call<Q, A>>,
}

type Call<Q, A> = (Q, oneshot::Sender<A>);

/// Limits of one batch.
pub struct BatchLimits<Q> {
    pub weight: fn(&Q) -> usize,
    /// Most weight of a batch, unless a single call has more.
    pub weight_max: usize,
    /// Delays batches so that more calls join. Without a pace, a batch begins as soon as the last
    /// one has ended.
    pub pace: Option<BatchTimer>,
}

impl<Q> BatchLimits<Q> {
    /// Returns limits that let all waiting calls go together.
    pub fn none() -> Self {
        Self { weight: |_| 0, weight_max: 0, pace: None }
    }
}

impl<Q: Send + 'static, A: Send + 'static> Batcher<Q, A> {
    /// `carry_out` returns one answer for each question, in order.
    pub fn new<F, R>(limits: BatchLimits<Q>, carry_out: F) -> Self
    where
        F: Fn(Vec<Q>) -> R + Send + 'static,
        R: Future<Output = Vec<A>> + Send + 'static,
    {
        let (queue, calls) = mpsc::channel(QUEUE_LEN_MAX);
        let collector =
            Collector { calls, limits, left_over: None, last_len: 1, began: Instant::now() };
        tokio::spawn(collector.run(carry_out));
        Self { queue }
    }

    /// Returns the answer from a batch that begins after this call. Calls that are cancelled before
    /// are left out.
    pub async fn call(&self, question: Q) -> Result<A, CommandFailure> {
        let (answer, answered) = oneshot::channel();
        let overloaded = |_| CommandFailure::NotApplied(FailureReason::Overloaded);
        self.queue.try_send((question, answer)).map_err(overloaded)?;
        answered.await.map_err(|_| CommandFailure::Unknown(FailureReason::stopping()))
    }
}

struct Collector<Q, A> {
    calls: mpsc::Receiver<Call<Q, A>>,
    limits: BatchLimits<Q>,
    /// The call that was too much for the last batch.
    left_over: Option<Call<Q, A>>,
    last_len: usize,
    began: Instant,
}

impl<Q: Send + 'static, A: Send + 'static> Collector<Q, A> {
    async fn run<F, R>(mut self, carry_out: F)
    where
        F: Fn(Vec<Q>) -> R,
        R: Future<Output = Vec<A>> + Send + 'static,
    {
        while let Some(batch) = self.next().await {
            let (questions, callers): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
            let mut answers = Box::pin(carry_out(questions));
            match timeout(SLOW_BATCH, &mut answers).await {
                Ok(answers) => deliver(callers, answers),
                Err(_) => drop(tokio::spawn(async move { deliver(callers, answers.await) })),
            }
        }
    }

    /// Returns the next batch once there is a call, or none at the end.
    async fn next(&mut self) -> Option<Vec<Call<Q, A>>> {
        let first = match self.left_over.take() {
            // This call has waited long enough.
            Some(first) => first,
            None => {
                let mut first = self.calls.recv().await?;
                while first.1.is_closed() {
                    first = self.calls.recv().await?;
                }
                self.wait_for_more().await;
                first
            }
        };
        let mut weight = (self.limits.weight)(&first.0);
        let mut batch = vec![first];
        while let Ok(call) = self.calls.try_recv() {
            if call.1.is_closed() {
                continue;
            }
            weight += (self.limits.weight)(&call.0);
            if weight > self.limits.weight_max {
                self.left_over = Some(call);
                break;
            }
            batch.push(call);
        }
        self.last_len = batch.len();
        let now_ms = self.now_ms();
        if let Some(pace) = &mut self.limits.pace {
            pace.end_batch(batch.len(), now_ms);
        }
        Some(batch)
    }

    async fn wait_for_more(&mut self) {
        let now_ms = self.now_ms();
        if let Some(pace) = &mut self.limits.pace {
            let due_ms = pace.add_call(now_ms);
            if due_ms > now_ms {
                sleep_until(self.began + Duration::from_millis(due_ms)).await;
            }
            return;
        }
        // Callers that were answered together often call again together a moment later. A batch
        // that begins without them makes them wait for the one after it.
        let mut in_vain = 0;
        while in_vain < LOOKS_MAX && 1 + self.calls.len() < self.last_len {
            let before = self.calls.len();
            yield_now().await;
            in_vain += usize::from(self.calls.len() == before);
        }
    }

    fn now_ms(&self) -> u64 {
        self.began.elapsed().as_millis() as u64
    }
}

fn deliver<A>(callers: Vec<oneshot::Sender<A>>, answers: Vec<A>) {
    debug_assert_eq!(callers.len(), answers.len());
    for (caller, answer) in callers.into_iter().zip(answers) {
        let _ = caller.send(answer);
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[tokio::test]
    async fn waiting_calls_are_batched_up_to_a_weight_without_cancelled_ones() {
        let (queue, calls) = mpsc::channel(16);
        let limits =
            BatchLimits { weight: |number: &u64| *number as usize, weight_max: 4, pace: None };
        let mut collector =
            Collector { calls, limits, left_over: None, last_len: 1, began: Instant::now() };
        let mut waiting = Vec::new();
        for number in [1, 9, 2, 1, 3, 9, 1] {
            let (answer, answered) = oneshot::channel::<()>();
            queue.try_send((number, answer)).unwrap();
            // Callers with a 9 give up.
            waiting.extend(Some(answered).filter(|_| number != 9));
        }
        drop(queue);
        let mut batches = Vec::new();
        while let Some(batch) = collector.next().await {
            batches.push(batch.into_iter().map(|(number, _)| number).collect::<Vec<_>>());
        }
        assert_eq!(batches, [vec![1, 2, 1], vec![3, 1]]);
    }

    #[tokio::test]
    async fn each_caller_gets_its_own_answer_even_if_another_batch_never_ends() {
        let batcher = Batcher::new(BatchLimits::none(), async |numbers: Vec<u64>| {
            if numbers == [0] {
                pending::<()>().await;
            }
            numbers.into_iter().map(|number| 2 * number).collect()
        });
        let others = async {
            // The first call has gone before these come.
            yield_now().await;
            tokio::join!(batcher.call(1), batcher.call(2), batcher.call(3))
        };
        tokio::select! {
            answer = batcher.call(0) => panic!("{answer:?}"),
            answers = others => assert_eq!(answers, (Ok(2), Ok(4), Ok(6))),
        }
    }
}
