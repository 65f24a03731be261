//! A short notation for sequential histories in Jepsen's EDN.

/// Writes calls that follow each other, such as `write 1; read nil => 1; write 2 => fail`.
pub fn calls(short: &str) -> String {
    let lines = short.split("; ").map(|call| {
        let (asked, response) = call
            .split_once(" => ")
            .map_or((call, None), |(asked, response)| (asked, Some(response)));
        let (f, value) = asked.split_once(' ').unwrap();
        let (kind, response) = match response {
            Some(kind @ ("fail" | "info")) => (kind, value),
            response => ("ok", response.unwrap_or(value)),
        };
        format!(
            "{{:process 0 :type :invoke :f :{f} :value {value}}}\n\
             {{:process 0 :type :{kind} :f :{f} :value {response}}}\n"
        )
    });
    lines.collect()
}
