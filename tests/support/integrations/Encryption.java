import java.security.*;
import java.util.Arrays;
import javax.crypto.*;
import javax.crypto.spec.*;

/** Uses CBC, CTR, HMAC and RSA decryption through SunPKCS11, and compares the results with Java's own provider. */
public class Encryption {
    static final IvParameterSpec IV = new IvParameterSpec("sixteen bytes...".getBytes());
    static final byte[] MESSAGE = "0123456789".repeat(10_000).getBytes();

    public static void main(String[] arguments) throws Exception {
        Provider token = Security.getProvider("SunPKCS11").configure("pkcs11.cfg"), own = Security.getProvider("SunJCE");
        KeyStore.getInstance("PKCS11", token).load(null, System.getenv("PIN").toCharArray());

        KeyGenerator generator = KeyGenerator.getInstance("AES", token);
        generator.init(256);
        SecretKey generated = generator.generateKey(), known = new SecretKeySpec(Arrays.copyOf(MESSAGE, 32), "AES");
        for (String mode : new String[] {"AES/CBC/PKCS5Padding", "AES/CBC/NoPadding", "AES/CTR/NoPadding"}) {
            byte[] sealed = run(token, mode, Cipher.ENCRYPT_MODE, generated, MESSAGE);
            report(mode + " round trip", MESSAGE, run(token, mode, Cipher.DECRYPT_MODE, generated, sealed));
            sealed = run(token, mode, Cipher.ENCRYPT_MODE, known, MESSAGE);
            report(mode, MESSAGE, run(own, mode, Cipher.DECRYPT_MODE, known, sealed));
        }

        SecretKey secret = new SecretKeySpec(Arrays.copyOf(MESSAGE, 32), "HmacSHA256");
        report("HMAC", mac(own, secret), mac(token, secret));
        SecretKey inToken = KeyGenerator.getInstance("HmacSHA256", token).generateKey();
        report("HMAC with a generated key", mac(token, inToken), mac(token, inToken));

        KeyPairGenerator pairs = KeyPairGenerator.getInstance("RSA", token);
        pairs.initialize(2048);
        KeyPair pair = pairs.generateKeyPair();
        Cipher outside = Cipher.getInstance("RSA/ECB/PKCS1Padding", own), inside = Cipher.getInstance("RSA/ECB/PKCS1Padding", token);
        outside.init(Cipher.ENCRYPT_MODE, pair.getPublic());
        inside.init(Cipher.DECRYPT_MODE, pair.getPrivate());
        report("RSA", IV.getIV(), inside.doFinal(outside.doFinal(IV.getIV())));
    }

    static byte[] run(Provider provider, String mode, int direction, Key key, byte[] input) throws Exception {
        Cipher cipher = Cipher.getInstance(mode, provider);
        cipher.init(direction, key, IV);
        byte[] output = new byte[input.length + 32];
        int size = cipher.update(input, 0, 37, output);
        size += cipher.doFinal(input, 37, input.length - 37, output, size);
        return Arrays.copyOf(output, size);
    }

    static byte[] mac(Provider provider, SecretKey key) throws Exception {
        Mac mac = Mac.getInstance("HmacSHA256", provider);
        mac.init(key);
        return mac.doFinal(Arrays.copyOf(MESSAGE, 1_000));
    }

    static void report(String name, byte[] expected, byte[] found) {
        System.out.println(name + (Arrays.equals(expected, found) ? ": ok" : ": WRONG"));
    }
}
