# Line coverage per crate from an lcov file. Only shipped code counts: the files of crates/*/src,
# without the test harnesses and without the modules under `#[cfg(test)]`.
# It fails if a library, which is every crate but cli, is below the specified share. The file
# MISSED gets the lines that no test has run, as PATH:LINE.
# usage: awk -v missed=MISSED -f .ci/coverage.awk lcov.info

BEGIN { REQUIRED_PERCENT = 95 }

# Marks the lines of the inline test modules of `file`, and the paths of its other test modules.
function find_tests(file,    folder, text, number, is_test, is_inside, name) {
    folder = file
    sub(/(\/(lib|main|mod))?\.rs$/, "", folder)
    while ((getline text < file) > 0) {
        number++
        if (is_test && text ~ /^(pub[^ ]* )?mod [a-z0-9_]+ \{$/) is_inside = 1
        if (is_test && text ~ /^(pub[^ ]* )?mod [a-z0-9_]+;/) {
            name = text
            sub(/.*mod /, "", name); sub(/;.*/, "", name)
            test_paths[folder "/" name ".rs"]; test_paths[folder "/" name "/"]
        }
        if (is_inside) test_lines[file, number]
        if (text == "}") is_inside = 0
        if (text ~ /^#\[cfg\((all\()?test[,)]/) is_test = 1
        else if (text !~ /^#\[/) is_test = 0
    }
    close(file)
}

function is_test_file(file,    path) {
    for (path in test_paths) if (index(file, path) == 1) return 1
    return file ~ /\/src\/(.*\/)?tests(\.rs$|\/)/
}

/^SF:/ {
    file = substr($0, 4); crate = ""
    # A test that includes a source file with `#[path]` reports it again, under a path with `..`.
    while (sub(/\/[^\/.][^\/]*\/\.\.\//, "/", file)) continue
    if (!match(file, /crates\/[^\/]+\/src\//)) next
    if (!(substr(file, 1, RSTART) in roots)) {
        # A file that only declares modules has no lines in the lcov file, so all are read.
        roots[substr(file, 1, RSTART)]
        sources = "find '" substr(file, 1, RSTART - 1) "crates' -path '*/src/*.rs'"
        while ((sources | getline source) > 0) find_tests(source)
    }
    split(substr(file, RSTART), part, "/")
    if (part[2] !~ /^(testkit|machine|explore)$/ && !is_test_file(file)) crate = part[2]
}

/^DA:/ && crate != "" {
    split(substr($0, 4), field, ",")
    line = file SUBSEP field[1]
    if (line in test_lines) next

    if (!(line in is_hit)) lines[crate]++
    if (!is_hit[line] && field[2] > 0) {
        is_hit[line] = 1
        hit[crate]++
    }
}

END {
    sort_missed = "sort -t : -k 1,1 -k 2,2n >'" missed "'"
    printf "" | sort_missed
    for (line in is_hit) {
        if (is_hit[line]) continue
        split(line, field, SUBSEP)
        match(field[1], /crates\/[^\/]+\/src\//)
        print substr(field[1], RSTART) ":" field[2] | sort_missed
    }
    close(sort_missed)

    for (crate in lines) {
        remark = ""
        if (crate != "cli" && 100 * hit[crate] < REQUIRED_PERCENT * lines[crate]) {
            remark = "  FAILED: below " REQUIRED_PERCENT " %"
            status = 1
        }
        printf "%-10s %6.2f %%  %5d of %5d lines%s\n", crate, 100 * hit[crate] / lines[crate],
            hit[crate], lines[crate], remark | "sort"
        crates++
    }
    close("sort")

    if (!crates) {
        print "coverage: the profile has no line of any crate"
        status = 1
    }
    exit status
}
