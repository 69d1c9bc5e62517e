# Completes the commands, flags and names of gatemesh, and otherwise file names.
_gatemesh() {
	local word=${COMP_WORDS[COMP_CWORD]} hidden='-*'
	[[ $word == -* ]] && hidden=
	mapfile -t COMPREPLY < <(compgen -X "$hidden" -W "$("${COMP_WORDS[@]:0:COMP_CWORD}" --generate-bash-completion 2>/dev/null)" -- "$word")
}
complete -o default -F _gatemesh gatemesh
