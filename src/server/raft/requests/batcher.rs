//! Combines concurrent requests into batches.
//!
//! A sync or a round trip costs about as much for a thousand requests as for one. A [`Batcher`]
//! therefore executes one batch at a time, and the requests that arrive meanwhile form the next
//! batch. A lone request is not delayed, and the batches grow with the load:
//!
//! ```text
//! requests    A   B  C D     E F
//! batches     [A        ][B C D    ][E F    ]
//! ```
//!
//! Before a batch starts, more requests get a chance to join it, in one of two ways. By default,
//! the batcher only yields to other tasks a few times. With a [`BatchTimer`], it waits for
//! milliseconds if requests are frequent, and their clients are not slowed down by that.
//!
//! Forwarded commands, proposals, reads and keep-alives all use this.

use std::time::Duration;

use quorate_api::FailureReason;
use tokio::sync::{mpsc, oneshot};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use crate::net::batch_timer::BatchTimer;
use crate::registry::CommandFailure;

/// Maximum number of queued requests. Further requests are rejected as overloaded.
const QUEUE_LEN_MAX: usize = 64 * 1024;
/// The time for which a running batch holds up the next one. After that, both run concurrently, in
/// case a peer never responds.
const BATCH_WAIT_MAX: Duration = Duration::from_millis(20);
/// A batch that no timer delays starts once this many yields have brought no new request.
const IDLE_YIELDS_MAX: usize = 3;

/// A queue of requests, which a task executes in batches until the queue is dropped. Each request
/// gets its own response.
///
/// - A request never joins a batch that has already started. Linearizable reads and keep-alives
///   depend on this, because their quorum round must begin after they arrived (protocol C4, C8).
/// - Batches start in the order of their requests, but a slow one can finish after later ones.
/// - A batch that has started runs to its end, even if all of its callers have given up.
pub struct Batcher<Request, Response> {
    queue: mpsc::Sender<Call<Request, Response>>,
}

/// A queued request, and the channel to the caller that waits for its response.
struct Call<Request, Response> {
    request: Request,
    caller: oneshot::Sender<Response>,
}

impl<Request, Response> Call<Request, Response> {
    fn is_cancelled(&self) -> bool {
        self.caller.is_closed()
    }
}

/// Limits of one batch.
pub struct BatchLimits<Request> {
    /// Returns how much a request counts towards `weight_max`.
    pub weight: fn(&Request) -> usize,
    /// Maximum weight of a batch. A single request that is heavier forms its own batch.
    pub weight_max: usize,
    /// Delays batches under load, so that more requests can join.
    pub timer: Option<BatchTimer>,
}

impl<Request> BatchLimits<Request> {
    /// Returns limits that allow all queued requests in one batch.
    pub fn unlimited() -> Self {
        Self { weight: |_| 0, weight_max: usize::MAX, timer: None }
    }
}

impl<Request: Send + 'static, Response: Send + 'static> Batcher<Request, Response> {
    /// Creates a batcher. `execute` must return one response for each request, in order.
    pub fn new<Execute, Responses>(limits: BatchLimits<Request>, execute: Execute) -> Self
    where
        Execute: Fn(Vec<Request>) -> Responses + Send + 'static,
        Responses: Future<Output = Vec<Response>> + Send + 'static,
    {
        let (queue, calls) = mpsc::channel(QUEUE_LEN_MAX);
        let collector = Collector {
            calls,
            limits,
            next_first: None,
            previous_len: 1,
            timer_epoch: Instant::now(),
        };
        tokio::spawn(collector.run(execute));
        Self { queue }
    }

    #[cfg(any(test, feature = "injected-bugs"))]
    pub fn queued(&self) -> usize {
        QUEUE_LEN_MAX - self.queue.capacity()
    }

    /// Returns the response from a batch that starts after this call. Fails if the queue is full,
    /// or the node is stopping.
    ///
    /// If this future is dropped while the request is queued, the request is skipped. Once the
    /// request has been taken from the queue, it is executed, even if its batch has not started
    /// yet.
    pub async fn call(&self, request: Request) -> Result<Response, CommandFailure> {
        let (caller, response) = oneshot::channel();
        if self.queue.try_send(Call { request, caller }).is_err() {
            return Err(CommandFailure::NotApplied(FailureReason::Overloaded));
        }

        response.await.map_err(|_| CommandFailure::Unknown(FailureReason::stopping()))
    }
}

/// Waits for a [`Batcher::call`] until the deadline, and merges three kinds of failure: the
/// request's own, the batcher's, and a timeout. The outcome of a timeout is unknown, because the
/// request's batch may have started.
pub async fn until_deadline<T>(
    deadline: Instant,
    call: impl Future<Output = Result<Result<T, CommandFailure>, CommandFailure>>,
) -> Result<T, CommandFailure> {
    match timeout_at(deadline, call).await {
        Ok(Ok(result)) => result,
        Ok(Err(failure)) => Err(failure),
        Err(_) => Err(CommandFailure::Unknown(FailureReason::Timeout)),
    }
}

/// The task that forms and executes a [`Batcher`]'s batches.
struct Collector<Request, Response> {
    calls: mpsc::Receiver<Call<Request, Response>>,
    limits: BatchLimits<Request>,
    /// The request that did not fit into the previous batch, and therefore begins the next one.
    next_first: Option<Call<Request, Response>>,
    /// The number of requests in the previous batch.
    previous_len: usize,
    /// The origin of the times that the [`BatchTimer`] works with.
    timer_epoch: Instant,
}

impl<Request: Send + 'static, Response: Send + 'static> Collector<Request, Response> {
    async fn run<Execute, Responses>(mut self, execute: Execute)
    where
        Execute: Fn(Vec<Request>) -> Responses,
        Responses: Future<Output = Vec<Response>> + Send + 'static,
    {
        while let Some(batch) = self.next_batch().await {
            let (requests, callers): (Vec<_>, Vec<_>) =
                batch.into_iter().map(|call| (call.request, call.caller)).unzip();

            // Requests accumulate while this batch runs. A slow batch continues in a task of its
            // own, so that it does not hold up the requests behind it.
            let mut responses = Box::pin(execute(requests));
            match timeout(BATCH_WAIT_MAX, &mut responses).await {
                Ok(responses) => deliver(callers, responses),
                Err(_) => {
                    tokio::spawn(async move { deliver(callers, responses.await) });
                }
            }
        }
    }

    /// Waits for a request and returns the next batch, or `None` once the batcher is dropped.
    async fn next_batch(&mut self) -> Option<Vec<Call<Request, Response>>> {
        let first = match self.next_first.take() {
            // This request has already waited for one batch.
            Some(first) => first,
            None => {
                let first = self.next_call().await?;
                self.wait_for_more().await;
                first
            }
        };
        let batch = self.fill_batch(first);

        // Both ways of waiting for more requests adapt to the size of this batch.
        self.previous_len = batch.len();
        let now_ms = self.now_ms();
        if let Some(timer) = &mut self.limits.timer {
            timer.end_batch(batch.len(), now_ms);
        }
        Some(batch)
    }

    /// Waits for a request whose caller still wants the response. A cancelled request is dropped
    /// before the next wait, because it may hold space in the backlog that other requests need.
    async fn next_call(&mut self) -> Option<Call<Request, Response>> {
        loop {
            let call = self.calls.recv().await?;
            if !call.is_cancelled() {
                return Some(call);
            }
        }
    }

    /// Returns a batch of `first` and the queued requests that fit behind it.
    fn fill_batch(&mut self, first: Call<Request, Response>) -> Vec<Call<Request, Response>> {
        let mut weight = (self.limits.weight)(&first.request);
        let mut batch = vec![first];

        while let Ok(call) = self.calls.try_recv() {
            if call.is_cancelled() {
                continue;
            }

            weight += (self.limits.weight)(&call.request);
            if weight > self.limits.weight_max {
                self.next_first = Some(call);
                break;
            }
            batch.push(call);
        }
        batch
    }

    /// Gives further requests a chance to join the batch of one that has just arrived.
    async fn wait_for_more(&mut self) {
        match &self.limits.timer {
            Some(timer) if timer.due_ms() > self.now_ms() => {
                sleep_until(self.timer_epoch + Duration::from_millis(timer.due_ms())).await;
            }
            Some(_) | None => self.yield_to_callers().await,
        }
    }

    /// Lets other tasks run until the batch would be as large as the previous one, or requests stop
    /// arriving. Clients that got their responses together often send their next requests together,
    /// and those that just miss this batch would have to wait for all of it.
    async fn yield_to_callers(&mut self) {
        let mut idle_yields = 0;
        while idle_yields < IDLE_YIELDS_MAX && 1 + self.calls.len() < self.previous_len {
            let before = self.calls.len();
            yield_now().await;
            if self.calls.len() == before {
                idle_yields += 1;
            }
        }
    }

    fn now_ms(&self) -> u64 {
        self.timer_epoch.elapsed().as_millis() as u64
    }
}

/// Sends each caller its response, unless the caller has given up.
fn deliver<Response>(callers: Vec<oneshot::Sender<Response>>, responses: Vec<Response>) {
    debug_assert_eq!(callers.len(), responses.len(), "a batch needs one response per request");

    for (caller, response) in callers.into_iter().zip(responses) {
        let _ = caller.send(response);
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::sync::Arc;

    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn queued_requests_are_batched_up_to_a_weight_and_cancelled_ones_are_skipped() {
        let (queue, calls) = mpsc::channel(16);
        let limits =
            BatchLimits { weight: |number: &u64| *number as usize, weight_max: 4, timer: None };
        let mut collector = Collector {
            calls,
            limits,
            next_first: None,
            previous_len: 1,
            timer_epoch: Instant::now(),
        };
        let mut waiting = Vec::new();
        for number in [1, 9, 2, 1, 3, 9, 1] {
            let (response, responded) = oneshot::channel::<()>();
            queue.try_send(Call { request: number, caller: response }).unwrap();
            // Requests with the number 9 are cancelled.
            if number != 9 {
                waiting.push(responded);
            }
        }
        drop(queue);
        let mut batches = Vec::new();
        while let Some(batch) = collector.next_batch().await {
            batches.push(batch.into_iter().map(|call| call.request).collect::<Vec<_>>());
        }
        assert_eq!(batches, [vec![1, 2, 1], vec![3, 1]]);
    }

    #[tokio::test]
    async fn a_cancelled_request_is_dropped_even_if_no_other_one_follows() {
        let batcher = Batcher::new(BatchLimits::unlimited(), async |_: Vec<Arc<()>>| vec![()]);
        let request = Arc::new(());
        assert_eq!(batcher.call(request.clone()).now_or_never(), None);

        while batcher.queued() > 0 {
            yield_now().await;
        }
        assert_eq!(Arc::strong_count(&request), 1);
    }

    #[tokio::test]
    async fn each_caller_gets_its_own_response_even_if_another_batch_hangs() {
        let batcher = Batcher::new(BatchLimits::unlimited(), async |numbers: Vec<u64>| {
            if numbers == [0] {
                pending::<()>().await;
            }
            numbers.into_iter().map(|number| 2 * number).collect()
        });
        let others = async {
            // Let the first batch start before these requests arrive.
            yield_now().await;
            tokio::join!(batcher.call(1), batcher.call(2), batcher.call(3))
        };
        tokio::select! {
            response = batcher.call(0) => panic!("{response:?}"),
            responses = others => assert_eq!(responses, (Ok(2), Ok(4), Ok(6))),
        }
    }

    #[tokio::test]
    async fn c9_requests_wait_20_ms_for_the_batch_before_them() {
        let (began, mut beginnings) = mpsc::unbounded_channel();
        let batcher = Batcher::new(BatchLimits::unlimited(), move |_: Vec<()>| {
            began.send(Instant::now()).unwrap();
            pending::<Vec<()>>()
        });
        let call = || {
            let (response, responded) = oneshot::channel();
            batcher.queue.try_send(Call { request: (), caller: response }).unwrap();
            responded
        };
        let _first = call();
        let first_began = beginnings.recv().await.unwrap();
        let _second = call();

        // The batcher's own timer is due before this one, however late both fire.
        tokio::time::sleep(Duration::from_millis(25)).await;
        for _ in 0..10 {
            yield_now().await;
        }
        let waited = beginnings.try_recv().expect("the second batch has begun") - first_began;
        assert!(waited >= Duration::from_millis(20), "{waited:?}");
    }
}
