// Package quorate is the Go client of Quorate, a replicated registry of names and groups.
//
// A [Client] has plain calls such as [Client.Register] and [Client.Whereis], watches
// ([Client.Watch]) and local copies ([Client.LocalCopy]) in both modes. In the mode cp, it also has
// guarded writes ([Guard]), elections ([Client.Lead]), semaphores ([Client.Acquire]), shards
// ([Client.RunShards]), members that restore themselves ([Client.KeepJoined]) and leases
// ([Client.NewLease]). For tests, there are [NewFake] and the package quoratetest.
//
// Every type is safe for concurrent use. Let a process share one Client, because its concurrent
// calls then share requests.
//
// The manual is docs/clients/go.md in Quorate's repository.
package quorate

// The files, in reading order. Rules such as H10 are headings in docs/internals/protocol.
//
//   - client.go, access.go: the settings, and the secrets that follow their files
//   - entry.go, errors.go: what calls return
//   - command.go, writes.go, reads.go, list.go: the plain calls
//   - failover.go: the attempts of one call
//   - servers.go: the servers to choose from
//   - batching.go: attempts that share a request
//   - request.go, transport.go: one request to one server
//   - lease.go, held.go, clock.go: leases and their entries
//   - election.go, semaphore.go, membership.go: the recipes
//   - shards.go, shares.go, announcer.go: a worker of a pool
//   - watch.go, stream.go, view.go, localcopy.go: watches
//   - background.go: releases that outlive their calls
//   - fake.go: a holder for unit tests
