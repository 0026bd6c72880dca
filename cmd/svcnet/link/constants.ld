/* Code that is compiled for a fixed address has its vtables and other constant pointers in .rodata. A PIE relocates them, so
   they move to RELRO, which glibc makes read-only before main. Sorting separates them from text, whose pages stay shared.

   GNU ld sorts with an unbalanced tree, which takes quadratic time if many sections compare equal. Their names break the ties. */
SECTIONS
{
  .data.rel.ro.constants :
  {
    *(.data.rel.ro .data.rel.ro.*)
    INPUT_SECTION_FLAGS(!SHF_MERGE) *(SORT_BY_ALIGNMENT(SORT_BY_NAME(.rodata.*)))
  }
}
INSERT BEFORE .dynamic;
