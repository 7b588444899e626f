//! The guide on Macs, as far as stand-ins make one: launchd, zsh, a disk that ignores letter case, and daemons that are
//! denied the local network until the reader has applied the printed remedy.

use std::time::Instant;

use pomona_tests::transcript::Shown;
use pomona_tests::{SOON, eventually};

use crate::checks::{self, Check};
use crate::computer::{Computer, System};
use crate::reader::{self, Reader};
use crate::world::World;

/// For each section of the guide, what has to hold from it on.
const CHECKS: [&[Check]; 6] = [
    &[checks::desk_answers],
    &[checks::mini_answers, rack_stays_awake],
    &[checks::laptop_answers],
    &[checks::hosted_answers, hosted_has_its_volume],
    &[checks::endpoint_needs_tls_and_a_key],
    &[],
];
const DENIAL: &str = "denies Pomona the local network";
const REMEDY: &str = "sudo defaults write ";

pub(crate) fn follow_the_guide() {
    let sections = reader::sections();
    assert_eq!(sections.len(), CHECKS.len());
    let began = Instant::now();
    let mut world = World::new(System::MacOs, "echo:20");
    let (mut reader, mut exempted) = (Reader::default(), Vec::new());
    let mut promised: Vec<Check> = Vec::new();
    for (section, checks) in sections.iter().zip(CHECKS) {
        println!("## {}, after {:.0?}", section.heading, began.elapsed());
        if section.heading == "Upkeep" {
            world.bring_new_package();
        }
        for shown in &section.commands {
            type_in(&mut world, &mut reader, shown, &mut exempted);
        }
        checks.iter().for_each(|check| check(&world, &reader.outputs));
        promised.extend(checks);
        println!("All machines restart, after {:.0?}", began.elapsed());
        world.restart();
        promised.iter().for_each(|check| check(&world, &reader.outputs));
    }
    for name in ["desk", "mini"] {
        let engine = world.at(name).read("home/admin/.local/libexec/pomona/pomona-engine");
        assert!(engine.contains("Revision 2"), "{name} was not updated");
    }
    println!("{}", serde_json::json!({ "total_s": began.elapsed().as_secs_f64() }));
    drop(world);
    reader.assert_page_is_right();
    assert_eq!(exempted, ["desk", "mini", "laptop"]);
}

/// Runs a command. While it fails with a denial, applies the remedy and runs it again.
fn type_in(world: &mut World, reader: &mut Reader, shown: &Shown, exempted: &mut Vec<String>) {
    let mut expected = shown.output.clone();
    loop {
        let (has_succeeded, printed) = reader.enter(world, shown);
        let denial = printed.lines().find(|line| line.contains(DENIAL));
        if let Some(denial) = denial {
            let name = if denial.contains("mini.local") { "mini" } else { shown.machine.as_str() };
            // This also bounds the loop.
            assert!(!exempted.iter().any(|known| known == name), "the remedy has not helped {name}");
            apply_remedy(world, name, &printed);
            exempted.push(name.to_owned());
            // A repeated command leaves out the steps that are done.
            let outcome = shown.output.lines().rfind(|line| *line != "…").unwrap();
            expected = format!("…\n{outcome}\n…\n");
        }
        if has_succeeded {
            return reader.compare(shown, &expected, printed);
        }
        assert!(denial.is_some(), "`{}` failed:\n{printed}", shown.line);
    }
}

fn apply_remedy(world: &mut World, name: &str, printed: &str) {
    let names_denial = |mac: &Computer| {
        let (is_healthy, diagnosis) = mac.run("pomona doctor");
        !is_healthy && diagnosis.contains(DENIAL) && diagnosis.contains(REMEDY)
    };
    let mac = world.at(name);
    eventually("doctor names the denial", SOON, || names_denial(mac));
    for line in printed.lines().map(str::trim).filter(|line| line.starts_with(REMEDY)) {
        let (has_succeeded, errors) = mac.run(line);
        assert!(has_succeeded, "{line}: {errors}");
    }
    world.restart_one(name);
    eventually("the cluster answers there", SOON, || world.at(name).json("nodes").is_array());
    assert!(!names_denial(world.at(name)));
}

fn assert_stays_awake(world: &World, name: &str) {
    eventually(&format!("{name} stays awake"), SOON, || {
        world.at(name).run("pmset -g assertions").1.contains("(caffeinate): PreventUserIdleSystemSleep")
    });
}

fn rack_stays_awake(world: &World, _: &[String]) {
    assert_stays_awake(world, "desk");
    assert_stays_awake(world, "mini");
}

fn hosted_has_its_volume(world: &World, _: &[String]) {
    assert_stays_awake(world, "hosted");
    // The table of mounts has a folder's spelling of its latest lookup, so this has to be the node's own.
    let (has_succeeded, printed) =
        world.at("hosted").run("mountpoint .pomona/node/models && touch case && rm CASE");
    assert!(has_succeeded, "{printed}");
}
