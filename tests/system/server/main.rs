//! End-to-end tests of the server: real processes, real sockets, a real disk.

mod acquire;
mod addresses;
mod agent;
#[cfg(target_os = "linux")]
mod alerts;
mod as_if_alone;
mod backup;
#[cfg(target_os = "linux")]
mod bad_day;
mod bootstrap;
mod change_check;
mod changes;
mod checkpoints;
mod cli;
mod cli_streams;
mod client;
mod cluster_credentials;
mod cluster_id;
mod connections;
#[cfg(target_os = "linux")]
mod curl_recipes;
#[cfg(target_os = "linux")]
mod data_directory;
mod default_mode;
mod degraded_nodes;
mod delete_prefix;
mod deploy;
mod dev;
mod differences;
#[cfg(target_os = "linux")]
mod discovery;
#[cfg(target_os = "linux")]
mod disk_budget;
mod doc_examples;
mod durability;
mod ended_entries;
mod endpoint_order;
mod examples;
#[cfg(target_os = "linux")]
mod fair_shares;
#[cfg(target_os = "linux")]
mod firewall;
mod full_disk;
mod health;
#[cfg(target_os = "linux")]
mod health_endpoint;
mod hidden_entries;
mod history;
mod holders;
mod hostile;
mod keep_meta;
mod large_pages;
mod lingering;
mod live_page;
mod lock;
mod lock_api;
#[cfg(target_os = "linux")]
mod lock_guard;
#[cfg(target_os = "linux")]
mod lock_recipes;
mod membership;
#[cfg(target_os = "linux")]
mod memory;
mod messages;
mod metrics;
#[cfg(target_os = "linux")]
mod mounts;
mod old_copies;
mod overload;
#[cfg(target_os = "linux")]
mod power;
mod proxies;
mod quick_updates;
mod reconnect;
mod released;
mod released_tables;
mod renewal;
mod revocation;
mod run;
mod secure_join;
mod security;
#[cfg(target_os = "linux")]
mod shared_limits;
mod start_errors;
#[cfg(target_os = "linux")]
mod stuck_log;
mod tenants;
mod unsure;
mod unsure_servers;
mod whole_reads;
mod yields;
