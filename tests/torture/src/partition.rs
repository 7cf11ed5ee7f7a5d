//! Generates random network partitions.

use etch_sim::rng::Rng;

use crate::network::Route;
use crate::plan::choose;

/// A set of links that are cut together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Partition {
    /// A description for the report.
    pub name: String,
    /// The directed links that are cut.
    pub routes: Vec<Route>,
}

/// Returns the links from each host in `from` to each host in `to`.
fn routes(from: &[usize], to: &[usize]) -> Vec<Route> {
    let mut all = Vec::new();
    for &from in from {
        all.extend(to.iter().filter(|to| **to != from).map(|&to| Route { from, to }));
    }
    all
}

/// Returns the links between the groups `a` and `b`, in both directions.
pub fn both(a: &[usize], b: &[usize]) -> Vec<Route> {
    [routes(a, b), routes(b, a)].concat()
}

/// Picks a random network partition for a cluster of `members` members. The choice is biased toward
/// partitions that affect the `leader`.
pub fn draw(rng: &mut Rng, members: usize, leader: Option<usize>) -> Partition {
    let all: Vec<usize> = (0..members).collect();
    let any = rng.between(0, members as u64 - 1) as usize;
    let one = leader.filter(|_| rng.percent(60)).unwrap_or(any);
    let next = (one + 1 + rng.between(0, members as u64 - 2) as usize) % members;
    let (name, routes) = match rng.between(0, 9) {
        0..=2 => (format!("{one} alone"), both(&[one], &all)),
        3 => (format!("{one} is not heard"), routes(&[one], &all)),
        4 => (format!("{one} hears nobody"), routes(&all, &[one])),
        5 => (format!("{one} and {next} apart"), both(&[one], &[next])),
        6 => (format!("{next} does not hear {one}"), routes(&[one], &[next])),
        7 => {
            // Two halves that are connected only through one member. Each half forms a majority
            // with that member.
            let others: Vec<usize> = all.iter().copied().filter(|host| *host != one).collect();
            let (left, right) = others.split_at(others.len() / 2);
            (format!("{left:?} and {right:?} joined by {one}"), both(left, right))
        }
        8 => (format!("all {members} apart"), both(&all, &all)),
        _ => {
            let few = choose(rng, members, members / 2);
            let rest: Vec<usize> = all.iter().copied().filter(|host| !few.contains(host)).collect();
            (format!("{few:?} and {rest:?} apart"), both(&few, &rest))
        }
    };
    Partition { name, routes }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_way_is_drawn_and_cuts_something() {
        let mut rng = Rng::from_state(1);
        let mut one_way = 0;
        for members in [3, 5] {
            for _ in 0..200 {
                let Partition { name, routes } = draw(&mut rng, members, Some(0));
                assert!(!routes.is_empty() && routes.iter().all(|w| w.from != w.to), "{name}");
                assert!(routes.iter().all(|w| w.from < members && w.to < members), "{name}");
                let back = |w: &Route| routes.contains(&Route { from: w.to, to: w.from });
                one_way += usize::from(!routes.iter().any(back));
            }
        }
        assert!((60..200).contains(&one_way), "{one_way} of 400");
    }
}
