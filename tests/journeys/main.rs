//! Runs the commands of `docs/start/guide.md` on machines in network namespaces. After each section all machines restart, and
//! all checks so far run again. `cargo xtask test journeys` uses real engines, and holds times to their limit.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::print_stdout, reason = "a test")]

mod checks;
mod colleague;
mod computer;
mod mac_package;
mod macs;
mod reader;
mod world;

use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

use libtest_mimic::{Arguments, Trial};
use pomona_tests::{SOON, file_server, ignored, is_full_run};
use serde_json::json;

use crate::checks::{ANY_ANSWER, Check, ON_RACK, answer_of, ask, node_id, wait_for};
use crate::computer::System;
use crate::reader::Reader;
use crate::world::{MODEL, RACK_MODEL, World};

/// The guide's sections, and what has to hold from each one on.
const STEPS: [(&str, Option<Check>); 6] = [
    ("Claude Code on one Mac", Some(checks::desk_answers)),
    ("Add a mini", Some(checks::mini_answers)),
    ("Keep a laptop cool", Some(checks::laptop_stays_cool)),
    ("Rent a Mac", Some(checks::hosted_answers)),
    ("Serve the team", Some(checks::endpoint_needs_tls_and_a_key)),
    ("Upkeep", None),
];
const RECONNECT_LIMIT_S: f64 = 10.0;

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().collect();
    if let [_, word, address, folder] = &words[..]
        && word == file_server::ARGUMENT
    {
        file_server::run(address, Path::new(folder));
        return ExitCode::SUCCESS;
    }
    let forms = [
        ("guide", follow_the_guide as fn(), "needs network namespaces"),
        ("guide_on_macs", macs::follow_the_guide, "needs network namespaces and FUSE"),
    ];
    let trials = forms.map(|(name, follow, reason)| {
        let trial = Trial::test(name, move || {
            follow();
            Ok(())
        });
        ignored::print_reason(name, reason);
        trial.with_ignored_flag(true)
    });
    // The names of namespaces are those of the process, so one runs at a time.
    let arguments = Arguments { test_threads: Some(1), ..Arguments::from_args() };
    libtest_mimic::run(&arguments, trials.into()).exit_code()
}

fn follow_the_guide() {
    let sections = reader::sections();
    let headings: Vec<_> = sections.iter().map(|section| section.heading.as_str()).collect();
    assert_eq!(headings, STEPS.map(|(heading, _)| heading));

    let began = Instant::now();
    let mut world = World::new(System::Linux, if is_full_run() { "mlx" } else { "echo:20" });
    let mut reader = Reader::default();
    let mut promised: Vec<Check> = Vec::new();
    for (section, (heading, check)) in sections.iter().zip(STEPS) {
        println!("## {heading}, after {:.0?}", began.elapsed());
        for shown in &section.commands {
            let (has_succeeded, printed) = reader.enter(&world, shown);
            assert!(has_succeeded, "`{}` failed:\n{printed}", shown.line);
            reader.compare(shown, &shown.output, printed);
        }
        if let Some(check) = check {
            check(&world, &reader.outputs);
            promised.push(check);
        }
        if heading == "Serve the team" {
            colleague::curl_and_the_sdk_get_answers(&world);
        }
        println!("All machines restart, after {:.0?}", began.elapsed());
        world.restart();
        promised.iter().for_each(|check| check(&world, &reader.outputs));
    }

    println!("The laptop is unplugged, after {:.0?}", began.elapsed());
    checks::unplugged_laptop_answers_only_its_owner(&world);
    println!("The laptop goes home, after {:.0?}", began.elapsed());
    let laptop_back_s = commute(&mut world);
    println!("The coordinator's address changes, after {:.0?}", began.elapsed());
    let (lan_back_s, hosted_back_s) = renumber(&world);
    println!("All machines restart, after {:.0?}", began.elapsed());
    world.restart();
    promised.iter().for_each(|check| check(&world, &reader.outputs));
    let figures = json!({
        "laptop_back_s": laptop_back_s, "lan_back_s": lan_back_s, "hosted_back_s": hosted_back_s,
        "total_s": began.elapsed().as_secs_f64(),
    });
    println!("{figures}");
    // Otherwise the machines' logs would bury these verdicts.
    drop(world);

    reader.assert_page_is_right();
    // The short form shares its machine, and only notices a timer that is missing or far too long.
    let limit_s = RECONNECT_LIMIT_S + if is_full_run() { 0.0 } else { 30.0 };
    assert!(laptop_back_s.max(lan_back_s) <= limit_s, "{figures}");
}

/// The laptop works at home, also after a restart there. Returns the seconds from its return to an answer of the rack.
fn commute(world: &mut World) -> f64 {
    let local = answer_of(&node_id(world, "laptop", "laptop"));
    let header = "x-pomona-class: interactive";
    let assert_works_alone = |world: &World| {
        let laptop = world.at("laptop");
        wait_for(laptop, MODEL, header, &local);
        // The first refusal may come from the connection that breaks.
        wait_for(laptop, RACK_MODEL, header, " 503 ");
        let refusal = ask(laptop, RACK_MODEL, header, SOON);
        assert!(refusal.contains(" 503 "), "{refusal}");
        let (has_succeeded, printed) = laptop.run("pomona why");
        assert!(has_succeeded, "{printed}");
    };
    world.take_laptop_home();
    assert_works_alone(world);
    world.restart_one("laptop");
    assert_works_alone(world);

    world.bring_laptop_back();
    let began = Instant::now();
    wait_for(world.at("laptop"), MODEL, ON_RACK, ANY_ANSWER);
    let back_s = began.elapsed().as_secs_f64();
    wait_for(world.at("laptop"), RACK_MODEL, header, ANY_ANSWER);
    back_s
}

/// Returns the seconds until the office's machines answer each other again, and until the hosted one does.
fn renumber(world: &World) -> (f64, f64) {
    world.renumber_desk();
    let began = Instant::now();
    wait_for(world.at("mini"), MODEL, checks::ON_LAPTOP, ANY_ANSWER);
    wait_for(world.at("laptop"), MODEL, ON_RACK, ANY_ANSWER);
    let lan_s = began.elapsed().as_secs_f64();
    checks::hosted_answers(world, &[]);
    (lan_s, began.elapsed().as_secs_f64())
}
