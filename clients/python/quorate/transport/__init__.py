"""Sends requests to a cluster, and fails over between its servers.

Whatever has to wait is written as `runtime.steps`, so a request needs no thread.

One request to one server:

- `epoch`: the epoch of a lease, which makes abandoned attempts harmless.
- `request`: a request as a value, which says whether it may be sent twice.
- `access`: access tokens and certificates that follow their files.
- `connection`: sockets that obey a deadline.
- `http`: HTTP/1.1 and server-sent events on such a socket.
- `response`: responses, and the errors that they become.
- `endpoint`: one server's address, with its idle connections.

Choosing a server:

- `hosts`: the addresses of a host name.
- `backoff`: the pause between attempts.
- `probe`: finds a responsive server after a timeout.
- `search`: finds a better `ap` server than an unsure one, and the leader in `cp`.
- `endpoints`: all servers, in order of preference.

One request to the cluster:

- `agreement`: decides when one server's rejection holds for the whole cluster.
- `hedge`: lets a slow attempt continue while the next server is asked.
- `failover`: decides which server gets the next attempt, and when to give up.
- `transport`: the loop that uses all of these.
"""
