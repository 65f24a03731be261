//! The lookup of several names.

use futures_util::future::join_all;
use quorate_api::{Code, Entry, LOOKUP_LEN_MAX, Name, QueryResult, Reply};
use tokio::time::Instant;

use crate::client::Client;
use crate::entries::{IntoIdent, ident};
use crate::error::{Cause, Causes, Error};
use crate::event::MoveReason;
use crate::transport::call::Call;
use crate::transport::options::deadline_in;
use crate::transport::search::{self, BRIEF_SEARCH_TIMEOUT, Standing};

/// Maximum number of names that are asked for alone at the same time.
const SINGLE_LOOKUPS_MAX: usize = 64;

impl Client {
    /// Returns what [`whereis`](Self::whereis) would return for each name, in order. A name that
    /// the client may not read has an error of its own.
    ///
    /// Up to 1,000 names are read in one request, at one revision, and each further 1,000 have
    /// their own request and timeout. Names are read separately beyond 1 MiB of metadata.
    ///
    /// # Errors
    ///
    /// Fails as a whole if a name is invalid, or if no server responds.
    pub async fn whereis_each(
        &self,
        names: impl IntoIterator<Item = impl IntoIdent<Name>>,
    ) -> Result<Vec<Result<Option<Entry>, Error>>, Error> {
        let names = names.into_iter().map(ident).collect::<Result<Vec<Name>, _>>()?;
        let mut results = Vec::with_capacity(names.len());
        for names in names.chunks(LOOKUP_LEN_MAX) {
            let deadline = deadline_in(self.options().timeout);
            let found = match self.look_up(names, deadline).await {
                Ok(found) => found,
                Err(error) => match error.cause() {
                    // The names are too long for one request.
                    Some(Cause::Rejected { code: Code::TooLarge, .. }) => vec![None; names.len()],
                    Some(Cause::Rejected { code: Code::NoSuchRoute, .. }) => {
                        return Err(Error::NoResponse(Causes::of("the cluster", Cause::Outdated)));
                    }
                    _ => return Err(error),
                },
            };

            // A name without a result is asked for alone. If it is forbidden, that also asks the
            // other servers (protocol H9). The parts limit the number of connections.
            let mut pairs = names.iter().zip(found).peekable();
            while pairs.peek().is_some() {
                let client = &self.until(deadline);
                let mut part = Vec::new();
                for (name, found) in pairs.by_ref().take(SINGLE_LOOKUPS_MAX) {
                    part.push(async move {
                        match found {
                            Some(QueryResult::Entry(entry)) => Ok(Some(entry)),
                            Some(_) => Ok(None),
                            None => client.whereis(name).await,
                        }
                    });
                }
                results.extend(join_all(part).await);
            }
        }
        Ok(results)
    }

    /// Reads names in one request. Like a query, it briefly looks for a sure server if necessary.
    async fn look_up(
        &self,
        names: &[Name],
        deadline: Instant,
    ) -> Result<Vec<Option<QueryResult>>, Error> {
        let (Reply { value, provenance, .. }, server) =
            self.call_at(Call::lookup(self.mode(), names)).await?;
        if Standing::of(&provenance) == Standing::Sure || !self.servers().may_delay_request() {
            return Ok(value);
        }

        let timeout = BRIEF_SEARCH_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()));
        let Some(sure) =
            search::find_better(self.servers(), server, Standing::Unsure, timeout).await
        else {
            return Ok(value);
        };
        self.servers().move_on(server, sure, MoveReason::Unsure);
        let again = self.until(deadline).call(Call::lookup(self.mode(), names)).await;
        Ok(again.map_or(value, |reply| reply.value))
    }

    fn until(&self, deadline: Instant) -> Self {
        self.with_timeout(deadline.saturating_duration_since(Instant::now()))
    }
}
