{:ok, _} = :net_kernel.start([:"tests-#{System.pid()}@127.0.0.1", :longnames])
# Tests define host names with `:inet_db.add_host/2`.
:inet_db.set_lookup([:file, :native])
ExUnit.start(timeout: 120_000, capture_log: true)
