//! Tests of the referee.

mod analysis;
mod campaigns;
mod check_command;
mod checker;
mod comparison;
mod controls;
mod corpus;
mod faults;
mod figures;
mod first_screen;
mod history_builder;
mod history_writers;
mod interruption;
mod lease_checks;
mod namespaces;
mod nemesis;
mod other_checkers;
mod other_systems;
mod page;
mod partition_sides;
mod reference;
mod report;
mod runner;
mod teaching;
mod watch_checks;
mod weak_consistency;
