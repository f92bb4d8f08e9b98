//! Writes the benchmark's results: all of them into `target/tmp/mutants.md`, and
//! those of the fixed bugs into the last column of their table in `docs/proof.md`.

use std::fmt::Write as _;
use std::fs;

use super::fixed::BUGS;
use super::{Measurement, Search, all_mutants, survivors, tree};

const PROOF: &str = "docs/proof.md";

/// How the last column explains that a bug has no mutant.
const REASONS: [&str; 2] = ["cannot be expressed", "outside the simulation"];

#[test]
fn every_fixed_bug_has_a_mutant_or_a_reason() {
    let page = fs::read_to_string(tree().join(PROOF)).expect("a page");
    let rows = page.lines().skip_while(|line| !line.starts_with("| bug |")).skip(2);
    let rows: Vec<&str> = rows.take_while(|line| line.starts_with('|')).collect();
    for (bug, name) in BUGS {
        assert_eq!(rows.iter().filter(|row| row.contains(bug)).count(), 1, "rows with {bug:?}");
        let mutants = all_mutants().filter(|mutant| mutant.name.starts_with(name));
        assert_eq!(mutants.count(), 1, "mutants named {name:?}");
    }
    for row in rows {
        let has_reason = REASONS.iter().any(|reason| split_last(row).1.starts_with(reason));
        assert_ne!(has_reason, BUGS.iter().any(|(bug, _)| row.contains(bug)), "{row}");
    }
}

/// Splits a table row before its last cell.
fn split_last(row: &str) -> (&str, &str) {
    row.rsplit_once(" | ").expect("several columns")
}

/// `measured` must have every mutant.
pub fn record(measured: &mut [Measurement], search: &Search) {
    let Search { first_seed, budget_s, profile } = search;
    let cpu_s = |it: &Measurement| it.found.as_ref().map_or(f64::INFINITY, |found| found.cpu_s);
    measured.sort_by(|a, b| cpu_s(b).total_cmp(&cpu_s(a)));
    let cell = |it: &Measurement| match &it.found {
        Some(found) => format!("{:.1}", found.cpu_s),
        None => format!("not found within {}", search.limit_s(it.mutant)),
    };
    let found = measured.iter().filter(|it| cpu_s(it) <= *budget_s as f64).count();
    let mut page = format!(
        "# Mutants\n\nThe CPU-seconds of simulation until each mutant is \
         found, starting at seed {first_seed}, in the profile `{profile}`. {found} of {} are found \
         within {budget_s} s, half of all within {:.1} s. `tests/mutants` generates this page.\n\n\
         ## Survivors\n\n",
        measured.len(),
        cpu_s(&measured[measured.len() / 2]),
    );
    for Measurement { mutant, .. } in measured.iter().filter(|it| it.found.is_none()) {
        let why = survivors::explanation(mutant.name).unwrap_or("Not explained yet.");
        writeln!(page, "- **{}.** {why}", mutant.name).expect("a string");
    }
    page += "\n## All mutants\n\n| mutant | rule | flags | CPU-seconds |\n|---|---|---|--:|\n";
    for it in &*measured {
        let (name, rule, flags) = (it.mutant.name, it.mutant.rule, it.simulation.flags.join(" "));
        writeln!(page, "| {name} | {rule} | {flags} | {} |", cell(it)).expect("a string");
    }
    fs::write(concat!(env!("CARGO_TARGET_TMPDIR"), "/mutants.md"), page).expect("a page");
    let mut proof = fs::read_to_string(tree().join(PROOF)).expect("a page");
    for (bug, name) in BUGS {
        let it = measured.iter().find(|it| it.mutant.name.starts_with(name)).expect("a mutant");
        let row = proof.lines().find(|row| row.starts_with('|') && row.contains(bug));
        let row = row.expect("a row");
        proof = proof.replace(row, &format!("{} | {} |", split_last(row).0, cell(it)));
    }
    fs::write(tree().join(PROOF), proof).expect("a page");
}
