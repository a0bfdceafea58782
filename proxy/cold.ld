/* What a sidecar does not run as long as it is idle, put behind all the rest of the program's text.

   The kernel maps text by pieces of 64 KiB around each page that is run, so that a few functions in use among many that are not
   make all of them count as resident. Names are globs over the sections that the compiler makes, one for each function; one that
   matches nothing does no harm, and neither does a function that is listed and runs: it costs its piece. What idle sidecars run,
   `valgrind --tool=callgrind` tells of an unstripped build. INSERT keeps the linker's own script. */
SECTIONS
{
  .text.cold :
  {
    /* Of the cryptography, what TLS 1.3 between our own does not negotiate: other curves, RSA, ChaCha20, ML-DSA, old digests. */
    *edwards25519_*.o(.text)
    *p384_*.o(.text)
    *_p384.o(.text)
    *p521_*.o(.text)
    *_p521.o(.text)
    *mldsa_*.o(.text)
    *rsaz-*.o(.text)
    *chacha*.o(.text .text.*)
    *sha1-*.o(.text)
    *md5-*.o(.text)
    *(.text.mldsa* .text.mlkem512_* .text.mlkem1024_* .text.ec_GFp_nistp224* .text.p224_* .text.p384_* .text.p521_*)
    *(.text.aws_lc_*_RSA_* .text.aws_lc_*_rsa_verify_* .text.aws_lc_*_rsa_sign_* .text.aws_lc_*_rsa_default_*)
    *(.text.aws_lc_*_CRYPTO_poly1305* .text.aws_lc_*_ED25519* .text.aws_lc_*_MD5_* .text.aes_nohw_* .text.aws_lc_*_aes_nohw_*)
    *(.text.ripemd160_*)

    /* What is said of a mistake: in the configuration, on the command line, in a panic, in a log that is turned up. */
    *(.text.*12clap_builder6output* .text.*12clap_builder5error* .text._R*3std12backtrace_rs*)
    *(.text._R*9addr2line* .text._R*5gimli4read* .text._R*14rustc_demangle* .text._R*11miniz_oxide*)
    *(.text._ZN42_$LT$$RF$T$u20$as$u20$core..fmt..Debug$GT$3fmt* .text._ZN*h2..*core..fmt..Debug$GT$3fmt*)
    *(.text._ZN*hyper..*core..fmt..Debug$GT$3fmt* .text._ZN*rustls..*core..fmt..Debug$GT$3fmt*)
    *(.text._ZN*webpki..*core..fmt..Debug$GT$3fmt* .text._ZN*isthmus*core..fmt..Debug$GT$3fmt*)

    /* Policies and routes that few services have. */
    *(.text.*isthmus_wire4view6routes* .text.*isthmus_wire4view13authorization* .text.*isthmus_wire4view7traffic*)
    *(.text.*isthmus_model5rules* .text.*isthmus_model13authorization*)
    *(.text.*isthmus_wire..control..Http* .text.*isthmus_wire..control..HeaderChange*)
    *(.text.*isthmus_wire..control..Authorization* .text.*isthmus_wire..control..Rule* .text.*isthmus_wire..control..Source*)
    *(.text.*isthmus_wire..control..Operation* .text.*isthmus_wire..control..Choice* .text.*isthmus_wire..control..Traffic*)

    /* The threads' scheduler, which one that has asked for more than one thread runs. */
    *(.text._ZN5tokio7runtime9scheduler12multi_thread*)

    /* What begins with the first caller, and with the first of another kind of request. */
    *(.text._ZN13isthmus_proxy8pipeline* .text._ZN13isthmus_proxy4http* .text._ZN13isthmus_proxy8upstream*)
    *(.text._ZN13isthmus_proxy7plugins4link* .text._ZN13isthmus_proxy7plugins7process* .text._ZN13isthmus_proxy6probes*)
    *(.text.*rustls..server..tls13..* .text._ZN6rustls6server5tls13* .text.*rustls..server..hs..*)
    *(.text.*h2..server..Peer* .text.*proto..h2..server..*)
    *(.text.*12workload_api* .text.*spiffe_workload_api*)
    *(.text._ZN6rustls6client3ech* .text._ZN4core5slice4sort*)

    /* The compression of a scrape. */
    *(.text.*6flate2* .text.*11miniz_oxide* .text.*9crc32fast*)

    /* How a task is ended from outside. */
    *(.text._ZN5tokio7runtime4task3raw8shutdown* .text._ZN5tokio7runtime4task3raw21drop_join_handle_slow*)
  }
}
INSERT AFTER .text;
