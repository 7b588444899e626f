//! What the nodes reported over time.

use std::future::{Ready, ready};

use pomona_admin::history::{self as api, History, HistoryPoint};
use pomona_common::NodeId;
use pomona_decide::{Point, Series};

use super::membership::named;
use super::{AdminCaller, AdminError, Routes, bad_request, not_found};

pub(super) fn routes() -> Routes {
    Routes::new()
        .add(&api::HISTORY, history)
        .add(&api::OF_NODE, |admin: AdminCaller, parameters, ()| ready(of_node(&admin, &parameters)))
}

fn history(admin: AdminCaller, [series, span_s]: [String; 2], (): ()) -> Ready<Result<History, AdminError>> {
    ready(parse(&series, &span_s).map(|(series, span_s)| {
        let nodes = admin.backend.sessions.collector.points(series, span_s);
        response(&admin, series, nodes)
    }))
}

fn of_node(admin: &AdminCaller, [node, series, span_s]: &[String; 3]) -> Result<History, AdminError> {
    let (series, span_s) = parse(series, span_s)?;
    // The known state, so that charts are drawn without a quorum too.
    let node = named(&admin.backend.replica.known(), node).map_err(not_found)?;
    let points = admin.backend.sessions.collector.points_of(node, series, span_s);
    Ok(response(admin, series, vec![(node, points)]))
}

fn response(admin: &AdminCaller, series: Series, nodes: Vec<(NodeId, Vec<Point>)>) -> History {
    let nodes = nodes.into_iter().map(|(node, points)| (node, points.iter().map(point).collect()));
    History {
        series: series.name().to_owned(),
        fields: HistoryPoint::FIELDS.map(str::to_owned).into(),
        nodes: nodes.collect(),
        bytes: admin.backend.sessions.collector.bytes(),
    }
}

fn parse(series: &str, span_s: &str) -> Result<(Series, u64), AdminError> {
    let invalid = |_| bad_request(format!("invalid time span `{span_s}`: use a whole number of seconds"));
    Ok((series.parse().map_err(bad_request)?, span_s.parse().map_err(invalid)?))
}

fn point(point: &Point) -> HistoryPoint {
    HistoryPoint { age_s: point.age_s, step_s: point.step_s, mean: point.mean, max: point.max }
}
