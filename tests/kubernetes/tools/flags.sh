# shellcheck shell=bash
# How Kubernetes' programs and its storage tests are compiled. They share packages in Go's cache only if they use the same
# flags, and the same versions in their go.mod files.

export GOTOOLCHAIN=${GOTOOLCHAIN:-local} CGO_ENABLED=0
# The compiler collects garbage less often, which trades memory for CPU time.
export GOGC=400
# Compiling takes longer than the tests, so there is no inlining and no debug information.
# shellcheck disable=SC2034 # The scripts that source this file use it.
BUILD_FLAGS=('-gcflags=all=-l -dwarf=false')
