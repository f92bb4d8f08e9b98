//! Flags, environment variables and configuration files.

use crate::Subject;
use crate::common::Server;

on_both!(the_usual_flags_start_a_member);

fn the_usual_flags_start_a_member(subject: Subject) {
    Server::start_in(subject.place(), |_| ()).assert_serves();
}
