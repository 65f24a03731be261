//! A short notation for sequential histories in Jepsen's EDN.

/// Writes calls that follow each other, such as `write 1; read nil => 1; write 2 => fail`.
pub fn calls(short: &str) -> String {
    let lines = short.split("; ").map(|call| {
        let (asked, answer) =
            call.split_once(" => ").map_or((call, None), |(asked, answer)| (asked, Some(answer)));
        let (f, value) = asked.split_once(' ').unwrap();
        let (kind, answer) = match answer {
            Some(kind @ ("fail" | "info")) => (kind, value),
            answer => ("ok", answer.unwrap_or(value)),
        };
        format!(
            "{{:process 0 :type :invoke :f :{f} :value {value}}}\n\
             {{:process 0 :type :{kind} :f :{f} :value {answer}}}\n"
        )
    });
    lines.collect()
}
